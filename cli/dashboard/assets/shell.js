// A terminal in the container of a task.
import { h, text } from "./dom.js";
import { withToken } from "./http.js";

/** @param {string} id @returns {Panel} */
export function shell(id) {
  const view = h("div");
  const state = h("span", { class: "dim", role: "status" }, "Connecting");
  const again = h("button", { type: "button", hidden: true, on: { click: () => connect() } }, "New shell");
  const tools = h(
    "div",
    { class: "row" },
    state,
    again,
    h("span", { class: "dim", id: "leave" }, "Shift+Tab leaves the terminal"),
  );
  const element = h("section", { class: "shell", "aria-label": "Shell" }, tools, h("div", { class: "screen" }, view));
  /** @type {(() => void) | undefined} */
  let disconnect;
  let isClosed = false;

  const connect = async () => {
    again.hidden = true;
    const module = await import("./terminal.js").catch((error) =>
      text(state, `Cannot load the terminal: ${error.message}. Reload the page.`),
    );
    if (!module || isClosed) return;
    disconnect?.();
    const { terminal, write, dispose } = module.openTerminal(view);
    terminal.textarea?.setAttribute("aria-describedby", "leave");

    const address = withToken(`/tasks/${id}/shell?rows=${terminal.rows}&columns=${terminal.cols}`);
    const socket = new WebSocket(`${location.protocol.replace("http", "ws")}//${location.host}${address}`);
    socket.binaryType = "arraybuffer";
    /** @param {string | Uint8Array} message */
    const send = (message) => message.length && socket.readyState === WebSocket.OPEN && socket.send(message);
    const sendSize = () => send(JSON.stringify({ rows: terminal.rows, columns: terminal.cols }));
    terminal.onData((input) => send(new TextEncoder().encode(input)));
    // Legacy mouse reports are not UTF-8.
    terminal.onBinary((input) => send(Uint8Array.from(input, (byte) => byte.charCodeAt(0))));
    terminal.onResize(sendSize);

    let end = "Connection lost";
    socket.onopen = () => {
      // The window may have been resized during the handshake.
      sendSize();
      text(state, "Connected");
      terminal.focus();
    };
    socket.onmessage = ({ data }) => {
      if (typeof data !== "string") return write(new Uint8Array(data));
      const result = JSON.parse(data);
      end = result.failed ? `Cannot open a shell: ${result.failed}` : `The shell exited with code ${result.ended}`;
    };
    socket.onclose = () => {
      text(state, end);
      again.hidden = false;
    };
    disconnect = () => {
      socket.close();
      dispose();
    };
  };

  connect();
  const close = () => {
    isClosed = true;
    disconnect?.();
  };
  return { element, close };
}
