// `skep dashboard` in a browser: what is shown of the service `web`, and what its buttons do.
"use strict";
const assert = require("node:assert");
const puppeteer = require("puppeteer-core");

const address = new URL(process.argv[2]);

async function main() {
  const browser = await puppeteer.launch({
    executablePath: "/usr/bin/chromium",
    pipe: true,
    // There is no sandbox for root, and little shared memory in a container.
    args: ["--no-sandbox", "--disable-dev-shm-usage"],
    timeout: 60_000,
  });
  try {
    const check = { volumes: checkVolumes, routes: checkRoutes }[process.argv[3]] ?? look;
    await check(await browser.newPage());
  } finally {
    await browser.close();
  }
  console.log("ok");
}

// The service `db` has left its data on node1, and a backup has failed with markup in its error.
async function checkVolumes(page) {
  page.setDefaultTimeout(60_000);
  const [errors, paths] = [[], []];
  page.on("pageerror", (error) => errors.push(error.stack));
  page.on("request", (request) => paths.push(new URL(request.url()).pathname));
  const seen = (text) =>
    page.waitForFunction((text) => document.querySelector("main").innerText.includes(text), {}, text);

  await page.goto(address.href);
  for (const text of ["backup failed", "<u>broken", "data elsewhere"]) await seen(text);
  assert.ok(!paths.includes("/volumes"), "volumes are measured only for their own page");
  await page.keyboard.press("7");
  for (const text of ["never", "db.1", "node1", "<u>broken"]) await seen(text);
  assert.strictEqual(await page.$("main u"), null);
  assert.deepStrictEqual(errors, []);
}

// The proxy is off, and a route of the service `shop` has markup in its error.
async function checkRoutes(page) {
  page.setDefaultTimeout(60_000);
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.stack));
  const seen = (text) =>
    page.waitForFunction((text) => document.querySelector("main").innerText.includes(text), {}, text);

  await page.goto(address.href);
  await page.keyboard.press("8");
  for (const text of ["shop.localhost", "shop:8080", "internal", "<u>broken", "--proxy on"]) await seen(text);
  assert.strictEqual(await page.$("main u"), null);
  await page.locator("tbody a").click();
  await page.waitForFunction(() => document.title === "shop – skep");
  assert.deepStrictEqual(errors, []);
}

async function look(page) {
  page.setDefaultTimeout(60_000);
  const wrong = [];
  page.on("pageerror", (error) => wrong.push(error.stack));
  page.on("console", (message) => message.type() === "error" && wrong.push(message.text()));
  page.on("request", (request) => new URL(request.url()).host === address.host || wrong.push(request.url()));
  const seen = (text) =>
    page.waitForFunction((text) => document.querySelector("main").innerText.includes(text), {}, text);
  const press = (name, role = "link") => page.locator(`::-p-aria([name="${name}"][role="${role}"])`).click();

  await page.goto(address.href);
  await seen("All services are healthy.");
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
  await page.keyboard.press("Enter");
  await seen("2 of 2 running");
  await seen("web.2");

  await press("Logs");
  await seen("hello");

  await press("Tasks");
  await press("web.2");
  await press("Shell");
  await seen("Connected");
  await page.keyboard.type("echo $((6 * 7))\n");
  await seen("\n42\n");
  await page.keyboard.type("exit 3\n");
  await seen("ended with code 3");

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
  await page.keyboard.press("Enter");
  await seen("1 of 2 running");
  await press("Roll back", "button");
  await page.keyboard.press("Enter");
  await seen("rolling back");
  await seen("2 tasks as before");
  assert.deepStrictEqual(wrong, []);
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
