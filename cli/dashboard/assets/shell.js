// A terminal in the container of a task.
import { h, text } from "./dom.js";
import { withToken } from "./http.js";
import { Screen } from "./screen.js";

/** @type {Record<string, string | undefined>} */
const KEYS = {
  ArrowUp: "A",
  ArrowDown: "B",
  ArrowRight: "C",
  ArrowLeft: "D",
  Home: "H",
  End: "F",
  Insert: "2~",
  Delete: "3~",
  PageUp: "5~",
  PageDown: "6~",
  F1: "P",
  F2: "Q",
  F3: "R",
  F4: "S",
  F5: "15~",
  F6: "17~",
  F7: "18~",
  F8: "19~",
  F9: "20~",
  F10: "21~",
  F11: "23~",
  F12: "24~",
};

/**
 * What a key sends; undefined where it is typed as text.
 * @param {KeyboardEvent} input
 * @param {boolean} isApplication
 */
export function keyOf({ key, ctrlKey, altKey, shiftKey, metaKey }, isApplication) {
  if (metaKey) return undefined;
  const code = KEYS[key];
  if (code) {
    const modifier = 1 + (shiftKey ? 1 : 0) + (altKey ? 2 : 0) + (ctrlKey ? 4 : 0);
    if (code.endsWith("~")) return `\x1b[${modifier > 1 ? code.replace("~", `;${modifier}~`) : code}`;
    if (modifier > 1) return `\x1b[1;${modifier}${code}`;
    return `\x1b${isApplication || "PQRS".includes(code) ? "O" : "["}${code}`;
  }
  const escape = altKey ? "\x1b" : "";
  if (key === "Enter") return `${escape}\r`;
  if (key === "Backspace") return `${escape}${ctrlKey ? "\b" : "\x7f"}`;
  if (key === "Escape") return "\x1b";
  if (key === "Tab") return "\t";
  if (key.length === 1 && ctrlKey) {
    const number = key === " " ? 0 : key.toUpperCase().charCodeAt(0) & 0x1f;
    return /[a-z @[\\\]^_]/i.test(key) ? escape + String.fromCharCode(number) : undefined;
  }
  return key.length === 1 && altKey ? `\x1b${key}` : undefined;
}

/** @param {string} id @returns {Panel} */
export function shell(id) {
  const view = h("div", { class: "screen", role: "log", "aria-label": "Output" });
  const input = h("textarea", {
    class: "typed",
    rows: 1,
    spellcheck: "false",
    autocapitalize: "off",
    autocomplete: "off",
    "aria-label": "Terminal",
    "aria-describedby": "leave",
  });
  const state = h("span", { class: "dim", role: "status" }, "Connecting");
  const again = h("button", { type: "button", hidden: true, on: { click: () => connect() } }, "New shell");
  const tools = h(
    "div",
    { class: "row" },
    state,
    again,
    h("span", { class: "dim", id: "leave" }, "Shift+Tab leaves the terminal"),
  );
  const element = h(
    "section",
    { class: "shell", "aria-label": "Shell" },
    tools,
    h("div", { class: "terminal" }, view, input),
  );
  const bytes = new TextEncoder();
  /** @type {WebSocket | undefined} */
  let socket;
  /** @param {string} typed */
  const send = (typed) => socket?.readyState === WebSocket.OPEN && typed && socket.send(bytes.encode(typed));
  const screen = new Screen(view, send);

  /** The rows and columns that fit. */
  const size = () => {
    const [width, height] = screen.cell();
    const { clientWidth, clientHeight } = view;
    return [
      Math.max(4, Math.floor((clientHeight - 16) / height)),
      Math.max(20, Math.floor((clientWidth - 24) / width)),
    ];
  };
  const watching = new ResizeObserver(() => {
    const [rows, columns] = size();
    if (rows === screen.rows && columns === screen.columns) return;
    screen.resize(rows, columns);
    if (socket?.readyState === WebSocket.OPEN) socket.send(JSON.stringify({ rows, columns }));
  });

  const connect = () => {
    const [rows, columns] = size();
    screen.reset();
    screen.resize(rows, columns);
    again.hidden = true;
    let end = "Connection lost";
    const address = withToken(`/tasks/${id}/shell?rows=${rows}&columns=${columns}`);
    const own = new WebSocket(`${location.protocol.replace("http", "ws")}//${location.host}${address}`);
    own.binaryType = "arraybuffer";
    own.onopen = () => {
      text(state, "Connected");
      input.focus();
    };
    own.onmessage = ({ data }) => {
      if (typeof data !== "string") return screen.write(new Uint8Array(data));
      const result = JSON.parse(data);
      end = result.failed ? `Cannot open a shell: ${result.failed}` : `The shell exited with code ${result.ended}`;
    };
    own.onclose = () => {
      if (socket !== own) return;
      text(state, end);
      again.hidden = false;
    };
    socket = own;
  };

  input.addEventListener("keydown", (event) => {
    if (event.isComposing || (event.key === "Tab" && event.shiftKey)) return;
    // Copying and pasting are the browser's.
    if (event.ctrlKey && event.shiftKey && "CV".includes(event.key.toUpperCase())) return;
    if (event.ctrlKey && event.key === "c" && !getSelection()?.isCollapsed) return;
    const typed = keyOf(event, screen.isApplication);
    if (typed === undefined) return;
    event.preventDefault();
    event.stopPropagation();
    send(typed);
  });
  input.addEventListener("input", (event) => {
    if (event instanceof InputEvent && event.isComposing) return;
    send(input.value.replaceAll("\n", "\r"));
    input.value = "";
  });
  input.addEventListener("compositionend", () => {
    send(input.value);
    input.value = "";
  });
  input.addEventListener("paste", (event) => {
    event.preventDefault();
    const pasted = (event.clipboardData?.getData("text") ?? "").replaceAll(/\r?\n/g, "\r");
    send(screen.isPasteMarked ? `\x1b[200~${pasted}\x1b[201~` : pasted);
  });
  // A click focuses the input, unless it selects text.
  view.addEventListener("mouseup", () => getSelection()?.isCollapsed && input.focus());
  requestAnimationFrame(() => {
    watching.observe(view);
    connect();
  });
  const close = () => {
    watching.disconnect();
    const own = socket;
    socket = undefined;
    own?.close();
  };
  return { element, close };
}
