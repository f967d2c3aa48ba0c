// browser.js ADDRESS: Chromium visits the routes at this address. It verifies certificates with the NSS database in $HOME.
"use strict";
const assert = require("node:assert/strict");
const puppeteer = require("puppeteer-core");

async function visit(page) {
  await page.goto("http://streams.internal/");
  assert.equal(page.url(), "https://streams.internal/");
  assert.equal(await page.evaluate(() => performance.getEntriesByType("navigation")[0].nextHopProtocol), "h2");
  const received = await page.evaluate(async () => {
    const next = (source, type) =>
      new Promise((resolve, reject) => {
        source.addEventListener(type, (event) => resolve(event.data));
        source.onerror = () => reject(new Error(`${source.url} failed`));
      });
    const socket = new WebSocket("wss://streams.internal/ws");
    await next(socket, "open");
    socket.send("echo");
    return [await next(socket, "message"), await next(new EventSource("/events"), "message")];
  });
  assert.deepEqual(received, ["echo", "first"]);

  await page.authenticate({ username: "alice", password: "swordfish" });
  const tasks = new Set();
  for (let number = 0; number < 8; number++) {
    const response = await page.goto(`https://web.internal/${number}`);
    assert.equal(response.status(), 200);
    tasks.add((await response.text()).split("\n")[0]);
  }
  assert.equal(tasks.size, 1, "the sticky cookie keeps the browser on one task");
}

async function main() {
  const browser = await puppeteer.launch({
    executablePath: "/usr/bin/chromium",
    pipe: true,
    args: [
      // There is no sandbox for root, and little shared memory in a container.
      ...(process.getuid() === 0 ? ["--no-sandbox"] : []),
      "--disable-dev-shm-usage",
      "--no-proxy-server",
      `--host-resolver-rules=MAP *.internal ${process.argv[2]}, MAP * ~NOTFOUND`,
    ],
  });
  try {
    const page = await browser.newPage();
    page.setDefaultTimeout(90_000);
    await visit(page);
    console.log("ok");
  } finally {
    await browser.close();
  }
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
