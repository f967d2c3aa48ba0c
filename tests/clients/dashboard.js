// dashboard.js URL CHECK AGENT_PID: visits `skep dashboard` in Chromium.
"use strict";
const assert = require("node:assert");
const puppeteer = require("puppeteer-core");
const checkTerminal = require("./dashboard-terminal.js");

const address = new URL(process.argv[2]);

let page;
const [errors, paths] = [[], []];

async function seen(...texts) {
  for (const text of texts) {
    await page
      .waitForFunction((text) => document.querySelector("main").innerText.includes(text), {}, text)
      .catch(async () => assert.fail(`no "${text}" in:\n${await content()}\n${errors}`));
  }
  assert.strictEqual(await page.$("main u"), null, "markup stays text");
}
const content = () => page.$eval("main", (main) => main.innerText);
const press = (name, role = "link") => page.locator(`main ::-p-aria([name="${name}"][role="${role}"])`).click();

/** Waits for the plan in the dialog, agrees to it, and waits for the result. */
async function agree(plan, result) {
  await page.locator(`#ask ::-p-text(${plan})`).wait();
  await page.locator("#ask .strong").click();
  await page.locator(`#ask ::-p-text(${result})`).wait();
  await page.keyboard.press("Escape");
}

async function main() {
  const browser = await puppeteer.launch({
    executablePath: "/usr/bin/chromium",
    pipe: true,
    // There is no sandbox for root, and little shared memory in a container.
    args: ["--no-sandbox", "--disable-dev-shm-usage"],
    timeout: 60_000,
  });
  try {
    page = await browser.newPage();
    page.setDefaultTimeout(60_000);
    page.on("pageerror", (error) => errors.push(error.stack));
    page.on("request", (request) => {
      const url = new URL(request.url());
      paths.push(url.pathname + url.search);
      // Chromium's date picker has a data URL as its icon.
      if (url.host !== address.host && url.protocol !== "data:") errors.push(url.href);
    });
    // Requests may fail while the agent hangs or is stopped.
    if (!["stale", "outage"].includes(process.argv[3]))
      page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
    await page.goto(address.href);
    await { volumes, routes, stack, stale, changes, shell, repair, outage, tabs, tunnel }[process.argv[3]]();
    assert.deepStrictEqual(errors, []);
  } finally {
    await browser.close();
  }
  console.log("ok");
}

// Release 3 of the stack `shop` crashes, and was not undone.
async function repair() {
  await seen("update-failed", "FATAL: no database", "skep stack rollback --to 2 shop");
  assert.ok(!(await content()).includes("`"));
  await press("Logs");
  await seen("Following", "FATAL: no database");
  await page.goBack();
  await press("Roll back", "button");
  await agree("The stack returns to release 2.", "has succeeded, as release 4");
  await seen("No problems.");

  await page.keyboard.press("6");
  await page.keyboard.type("/migrate failed");
  await seen("1 event in the last hour");
  await page.reload();
  await seen("1 event in the last hour");
  await press("migrate.1");
  await seen("this task does not exist", "<u>FATAL: cannot connect");
  await page.goBack();
  await seen("1 event in the last hour");
}

// The service `web` prints numbered lines that wrap. The test stops and starts the agent when this tells it to.
async function outage() {
  const numbers = () => page.$$eval(".output p", (rows) => rows.map((row) => Number(row.lastChild.data.split(" ")[1])));
  await page.evaluate(() => (location.hash = "#/services/web/logs"));
  await seen("line 30 ");
  console.log("following");
  await seen("not up to date");
  console.log("interrupted");
  await seen(`line ${(await numbers()).length + 50} `, "Following");
  await page.waitForSelector(".log .notices:empty");
  const all = await numbers();
  assert.deepStrictEqual(
    all,
    all.map((_, index) => index + 1),
  );
  assert.ok(await page.$eval(".output", (box) => box.scrollHeight - box.scrollTop - box.clientHeight < 24));
}

async function tabs() {
  await seen("No problems.");
  const first = page;
  const open = async (url) => {
    page = await first.browser().newPage();
    await page.goto(url);
  };
  await open(`${address.origin}/?token=old`);
  await seen("missing or invalid access token");
  for (let count = 0; count < 7; count++) {
    await open(`${address.origin}/#/services/web/logs`);
    await seen("hello");
  }
  page = first;
  await page.bringToFront();
  await page.setViewport({ width: 360, height: 740 });
  await page.reload();
  await seen("No problems.");
  for (const view of ["services", "nodes", "events", "routes", "services/web", "services/web/logs"]) {
    await page.evaluate((view) => (location.hash = `#/${view}`), view);
    await page.waitForNetworkIdle({ idleTime: 300 });
    const edges = await page.$$eval("header nav a, main", (all) => all.map((it) => it.getBoundingClientRect().right));
    assert.ok(Math.max(...edges, await page.evaluate(() => document.body.scrollWidth)) <= 360, view);
  }
}

async function tunnel() {
  await page.evaluate(() => (location.hash = "#/services/web/logs"));
  await seen("hello");
}

async function shell() {
  await page.evaluate(() => (location.hash = "#/services"));
  for (const link of ["web", "web.1", "Shell"]) await press(link);
  if (process.env.SKEP_BUILD_XTERM) return seen("Connected");
  await seen(`skep service exec -it ${page.url().match(/tasks\/(\w+)/)[1]} sh`, "make build");
}

// The service `db` has left an empty volume on node1, and a backup has failed with markup in its error.
async function volumes() {
  await seen("backup-failed", "<u>broken");
  assert.ok(!paths.some((path) => path.startsWith("/volumes?")), "volumes are measured only for pages that show them");
  await page.keyboard.press("7");
  await seen("never", "db.1", "node1", "<u>broken");
}

// The proxy is off, and a route of the service `shop` has an error.
async function routes() {
  await page.keyboard.press("8");
  await seen("shop.localhost", "shop:8080", "internal", "old.localhost", "--proxy on");
  await seen("Errors (5xx)", "no samples in this period", "on all nodes, per minute");
  await page.locator("tbody a").click();
  await press("Spec");
  await seen("A read-only dashboard hides", "Labels.traefik.enable\t(hidden)");
  await press("Routes");
  await seen("shop:8080");
}

// The stack `shop` has two releases, and the job `migrate` has failed.
async function stack() {
  await seen("job-failed", "migrate");
  await page.keyboard.press("4");
  await press("shop");
  await press("Releases");
  await seen("<u>version 1", "succeeded", "Env.PASSWORD\t(hidden)\t(hidden)");
  assert.ok(!paths.some((path) => path.includes("reveal=true")));
  await press("Show hidden values", "button");
  await seen("<u>s3cret-1\t<u>s3cret-2", "s3cret-config-2");
  await page.select("[name=from]", "2");
  await seen("The releases do not differ.");

  await press("Logs");
  await seen("Following");
  await page.keyboard.type("/order\n");
  await seen("2 matching lines", "<u>Order 1", "<u>Order 2");
  await page.reload();
  await seen("2 matching lines");
  await page.keyboard.type("/(\n");
  await seen("0 matching lines");

  await press("Services");
  await press("shop_web");
  await press("Spec");
  await seen("PASSWORD\t(hidden)", "UpdateConfig.Monitor\t1s");
  await press("Show hidden values", "button");
  await seen("<u>s3cret-2");
  await press("Hide values", "button");
  assert.ok(!(await page.content()).includes("s3cret"));
  await press("Volumes");
  await seen("/data\tvolume\tshop_data", "node1\tshop_data");
  await press("Usage");
  await seen("The sum of all tasks");

  await page.keyboard.press("3");
  await press("node1");
  await seen("manager (leader)", "% of", "highest");
  assert.ok(await page.$eval(".chart .line", (line) => line.getTotalLength() > 0));
}

async function stale() {
  const colours = () => page.$$eval("i", (marks) => marks.map((mark) => getComputedStyle(mark).backgroundColor));
  await seen("No problems.");
  const green = await page.$eval(".card .good i", (mark) => getComputedStyle(mark).backgroundColor);
  const agent = Number(process.argv[4]);
  process.kill(agent, "SIGSTOP");
  try {
    await seen("The list of problems is unavailable.");
    assert.ok(!(await colours()).includes(green));
    await page.keyboard.press("2");
    await seen("busybox");
    assert.strictEqual(await page.$eval("tbody .state", (state) => state.textContent), "unknown");
  } finally {
    process.kill(agent, "SIGCONT");
  }
  await page.waitForSelector("body:not(.stale) tbody .state.good");
}

async function changes() {
  await seen("No problems.");
  assert.strictEqual(page.url(), `${address.origin}/`, "the token does not stay in the address");

  // Each view by its key, with what it is there for.
  for (const [key, title, text] of [
    ["3", "Nodes", "ready"],
    ["4", "Stacks", "No matching stacks"],
    ["5", "Networks", "ingress"],
    ["6", "Events", "web"],
    ["7", "Volumes", "No matching volumes"],
    ["8", "Routes", "No matching routes"],
  ]) {
    await page.keyboard.press(key);
    await page.waitForFunction((title) => document.title.startsWith(title), {}, title);
    await seen(text);
  }

  // By the keyboard alone: the second view, its first line.
  await page.keyboard.press("2");
  await seen("busybox");
  await page.keyboard.press("j");
  await page.keyboard.press("Enter");
  await seen("web.1");
  assert.strictEqual(await page.title(), "web – skep");

  await press("Scale", "button");
  await page.keyboard.type("2");
  await page.locator("#ask td::-p-text(2)").wait();
  await agree("Mode.Replicated.Replicas", "has converged");
  await seen("2/2");
  await seen("web.2");

  await press("Logs");
  await seen("hello");

  await press("Tasks");
  await press("web.2");
  assert.ok(!paths.some((path) => path.startsWith("/vendor/")), "xterm.js is loaded only for a shell");
  await press("Shell");
  await seen("Connected");
  await page.keyboard.type("echo $((6 * 7))\n");
  await seen("\n42\n");
  await page.keyboard.type("exit 3\n");
  await seen("exited with code 3");
  await press("New shell", "button");
  await seen("Connected");
  await checkTerminal(page);

  // Everything that can be pressed has a name for who does not see it.
  const nameless = await page.$$eval("a, button, input", (all) =>
    all
      .filter((it) => !(it.innerText || it.ariaLabel || it.labels?.length || it.closest("[hidden], dialog")))
      .map((it) => it.outerHTML),
  );
  assert.deepStrictEqual(nameless, []);
  const grounds = [];
  for (const value of ["light", "dark"]) {
    await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value }]);
    grounds.push(await page.evaluate(() => getComputedStyle(document.body).backgroundColor));
  }
  assert.notStrictEqual(grounds[0], grounds[1]);

  // The program of `web` has to be killed, which takes its time: an update is taken back while it is under way.
  await page.locator("a.up").click();
  await press("Replace tasks", "button");
  await agree("Stops and replaces", "Working");
  await seen("1/2");
  await press("Roll back", "button");
  await agree("last change is undone", "Working");
  await seen("2 tasks rolled back");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
