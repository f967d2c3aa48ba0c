// Served in place of shell.js by a binary that was built without xterm.js.
import { h } from "./dom.js";

/** @type {typeof import("./shell.js").shell} */
export function shell(id) {
  const element = h(
    "section",
    { class: "empty", "aria-label": "Shell" },
    h("p", {}, "This skep was built without the terminal. To open a shell, run this on a manager:"),
    h("p", {}, h("code", {}, `skep service exec -it ${id} sh`)),
    h("p", {}, 'To get the terminal, install a release package, or build skep with "make build".'),
  );
  return { element, close: () => {} };
}
