// Sets up xterm.js for the untrusted output of a container. The page imports this module when a shell opens.
import { FitAddon } from "/vendor/addon-fit.mjs";
import { Terminal } from "/vendor/xterm.mjs";
import "./terminal-styles.js";

/** The OSC sequences that set the title (0 to 2), create a link (8) and use the clipboard (52). */
const BLOCKED_OSC = [0, 1, 2, 8, 52];
/** The final bytes of the CSI sequences that xterm.js repeats as often as their parameter says, up to 2³¹ times. */
const REPEATED_CSI = "ILMSTZb";
/** The number of characters that are kept for a screen reader to announce. */
const ANNOUNCEMENT_MAX = 8192;
const COLOURS = ["Black", "Red", "Green", "Yellow", "Blue", "Magenta", "Cyan", "White"];

/**
 * The private methods of xterm.js that we use.
 * @typedef {object} Core
 * @property {(output: Uint8Array) => void} writeSync The public `write` applies no backpressure to the websocket:
 *   it queues output, and discards it beyond 50 MB.
 * @property {(id: {final: string}, handler: (csi: {params: Int32Array}) => boolean) => void} registerCsiHandler A
 *   public handler gets a copy of the parameters, so it cannot lower them.
 */

/** Opens a terminal that fills `parent` and follows the page's colour scheme. @param {HTMLElement} parent */
export function openTerminal(parent) {
  const terminal = new Terminal({
    fontFamily: cssVariable("mono"),
    fontSize: 12,
    lineHeight: 1.2,
    scrollback: 2000,
    screenReaderMode: true,
    // Binary output would fill the browser's console with parsing errors.
    logLevel: "off",
    theme: theme(),
  });
  /** @type {Core} */
  const core = Reflect.get(terminal, "_core");
  for (const code of BLOCKED_OSC) terminal.parser.registerOscHandler(code, () => true);
  for (const final of REPEATED_CSI) {
    core.registerCsiHandler({ final }, ({ params }) => {
      params[0] = Math.min(params[0], terminal.rows + terminal.cols);
      return false;
    });
  }

  const fitAddon = new FitAddon();
  terminal.loadAddon(fitAddon);
  terminal.open(parent);
  configureKeyboard(terminal);
  parent.querySelectorAll(".live-region").forEach(limitAnnouncements);
  fitAddon.fit();
  const observer = new ResizeObserver(() => fitAddon.fit());
  observer.observe(parent);
  const scheme = matchMedia("(prefers-color-scheme: dark)");
  scheme.onchange = () => (terminal.options.theme = theme());

  const dispose = () => {
    scheme.onchange = null;
    observer.disconnect();
    terminal.dispose();
  };
  return { terminal, write: core.writeSync.bind(core), dispose };
}

/** @param {Terminal} terminal */
function configureKeyboard(terminal) {
  let isKeyDown = false;
  terminal.attachCustomKeyEventHandler(({ type, key, ctrlKey, shiftKey }) => {
    isKeyDown = type !== "keyup";
    // The browser moves the focus, copies and pastes.
    if (shiftKey) return !(key === "Tab" || (ctrlKey && /^[cv]$/i.test(key)));
    return !(ctrlKey && key === "c" && terminal.hasSelection());
  });
  // In screen reader mode, xterm.js also passes keys to the browser, where F5 would reload the page.
  terminal.onKey(({ key, domEvent }) => key.startsWith("\x1b") && domEvent.preventDefault());
  // In that mode it also ignores text that comes without a key, such as dictation and emoji.
  terminal.textarea?.addEventListener("input", (event) => {
    if (!isKeyDown && event instanceof InputEvent && event.inputType === "insertText") terminal.input(event.data ?? "");
  });
  terminal.textarea?.addEventListener("blur", () => (isKeyDown = false));
}

/** xterm.js limits only the lines in its live region, so a progress bar would grow it forever. @param {Element} region */
function limitAnnouncements(region) {
  new MutationObserver(() => {
    if (region.textContent.length > ANNOUNCEMENT_MAX) region.textContent = region.textContent.slice(-ANNOUNCEMENT_MAX);
  }).observe(region, { childList: true });
}

/** @param {string} name */
function cssVariable(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
}

function theme() {
  const names = [...COLOURS.map((name) => name.toLowerCase()), ...COLOURS.map((name) => `bright${name}`)];
  return {
    ...Object.fromEntries(names.map((name, index) => [name, cssVariable(`c${index}`)])),
    foreground: cssVariable("ink"),
    background: cssVariable("paper"),
    cursor: cssVariable("ink"),
    cursorAccent: cssVariable("paper"),
    selectionBackground: `${cssVariable("busy")}50`,
  };
}
