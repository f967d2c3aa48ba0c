// Checks the dashboard's terminal for dashboard.js. The page shows a busybox shell that has the focus.
"use strict";
const assert = require("node:assert");

let page;

const screen = () => page.$eval(".xterm-rows", (rows) => rows.innerText);

async function waitForRow(text) {
  const hasRow = (text) => [...document.querySelectorAll(".xterm-rows > *")].some((row) => row.innerText.trim() === text);
  await page.waitForFunction(hasRow, {}, text).catch(async () => assert.fail(`no "${text}" in:\n${await screen()}`));
}

async function run(command, expectedRow) {
  await page.keyboard.sendCharacter(`clear; ${command}`);
  await page.keyboard.press("Enter");
  await waitForRow(expectedRow);
}

async function pressWith(modifiers, key) {
  for (const modifier of modifiers) await page.keyboard.down(modifier);
  await page.keyboard.press(key);
  for (const modifier of modifiers) await page.keyboard.up(modifier);
}

async function clickFirstWord(count) {
  const { x, y } = await (await page.$(".xterm-rows")).boundingBox();
  // xterm.js looks for links only when the pointer enters another row.
  await page.mouse.move(x + 10, y + 80);
  await page.mouse.click(x + 10, y + 8, { count });
}

async function coloursWorkWhileInlineStylesAreForbidden() {
  const policy = await page.evaluate(async () => (await fetch("/")).headers.get("content-security-policy"));
  assert.match(policy, /script-src 'self'; style-src 'self';/);
  await run(String.raw`printf '\e[31mred\n\e[38;2;1;2;3m<u>rgb\e[m\n'`, "<u>rgb");
  const hasColour = (colour) =>
    [...document.querySelectorAll(".xterm-rows span")].some((span) => getComputedStyle(span).color === colour);
  await page.waitForFunction(hasColour, {}, "rgb(1, 2, 3)");
  for (const [value, red] of Object.entries({ dark: "rgb(244, 124, 108)", light: "rgb(196, 43, 28)" })) {
    await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value }]);
    await page.waitForFunction(hasColour, {}, red);
  }
}

async function keysReachTheContainerOnce() {
  await run(String.raw`stty raw -echo; printf 'raw\r\n'; keys=$(head -c 11 | xxd -p); stty sane; echo $keys`, "raw");
  for (const key of ["a", "A", "Tab", "ArrowUp", "F5"]) await page.keyboard.press(key);
  await waitForRow(Buffer.from("aA\t\x1b[A\x1b[15~").toString("hex"));
  await pressWith(["Shift"], "Tab");
  assert.strictEqual(await page.$(".xterm:focus-within"), null, "Shift+Tab leaves the terminal");
  await page.focus(".xterm textarea");
}

async function outputCannotUseLinksTitleOrClipboard() {
  await run("echo copied", "copied");
  await clickFirstWord(2);
  await pressWith(["Control"], "c");

  const title = await page.title();
  // xterm.js asks for confirmation before it opens a link.
  let dialogs = 0;
  page.on("dialog", (dialog) => {
    dialogs += 1;
    dialog.dismiss();
  });
  const link = String.raw`\e]8;;${new URL(page.url()).origin}\alink\e]8;;\a`;
  // A reply to the queries for the title or the clipboard would become part of the line that `read` gets.
  await run(String.raw`printf '\e]0;title\a\e[21t\e]52;c;eA==\a\e]52;c;?\a${link}\n'; read line; echo "[$line]"`, "link");
  await clickFirstWord(1);
  await pressWith(["Control", "Shift"], "V");
  await waitForRow("copied");
  await page.keyboard.press("Enter");
  await waitForRow("[copied]");
  assert.deepStrictEqual([await page.title(), dialogs], [title, 0]);
}

async function outputCannotHangThePage() {
  await run(String.raw`printf 'x\e[2147483647%s' I L M S T Z b; printf '\nresponsive\n'`, "responsive");
  await run(String.raw`(seq 20000 | tr '\n' '\r'; echo; cat)`, "20000");
  await page.waitForFunction(() => document.querySelector(".live-region").textContent.includes("1999920000"));
  assert.ok((await page.$eval(".live-region", (region) => region.textContent.length)) <= 8192);
  await pressWith(["Control"], "c");
  await waitForRow("/ #");
}

async function resizingReachesTheContainer() {
  const countRows = () => page.$eval(".xterm-rows", (rows) => rows.children.length);
  const original = page.viewport();
  for (const viewport of [{ width: 1200, height: 900 }, original]) {
    const before = await countRows();
    await page.setViewport(viewport);
    await page.waitForFunction((before) => document.querySelector(".xterm-rows").children.length !== before, {}, before);
    await run("echo rows=$(stty size | cut -d' ' -f1)", `rows=${await countRows()}`);
  }
}

module.exports = async (shellPage) => {
  page = shellPage;
  await waitForRow("/ #");
  await coloursWorkWhileInlineStylesAreForbidden();
  await keysReachTheContainerOnce();
  await outputCannotUseLinksTitleOrClipboard();
  await outputCannotHangThePage();
  await resizingReachesTheContainer();
};
