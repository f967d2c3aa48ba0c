// How soon a browser shows the page of `skep dashboard`, and the swarm on it: a line of both in milliseconds for each visit.
"use strict";
const puppeteer = require("puppeteer-core");

const [address, visits] = process.argv.slice(2);

async function main() {
  const browser = await puppeteer.launch({
    executablePath: "/usr/bin/chromium",
    pipe: true,
    // There is no sandbox for root, and little shared memory in a container.
    args: ["--no-sandbox", "--disable-dev-shm-usage"],
  });
  try {
    for (let visit = 0; visit < Number(visits); visit++) {
      // One that has kept nothing of the last visit.
      const context = await browser.createBrowserContext();
      console.log(await look(await context.newPage()));
      await context.close();
    }
  } finally {
    await browser.close();
  }
}

async function look(page) {
  const when = async (found) => (await page.waitForFunction(found, { timeout: 60_000 })).jsonValue();
  await page.goto(address);
  const shown = await when(
    () => !document.querySelector("main").innerText.includes("Loading") && performance.now(),
  );
  const painted = await when(() => performance.getEntriesByName("first-contentful-paint")[0]?.startTime);
  return `${painted} ${shown}`;
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
