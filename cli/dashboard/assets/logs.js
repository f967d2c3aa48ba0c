// What a task says, or all tasks of a service, as it comes.
import { attribute, h, show, text } from "./dom.js";
import { asKnown, nameOf, swarm } from "./feed.js";
import { filter } from "./parts.js";
import { clock } from "./words.js";

/** Lines that are kept. */
const LINES_MAX = 5000;
/** Colours of the terminal, which have no meaning here. */
const CONTROLS = /\x1b\[[0-9;?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f]/g;

export function logs(id, isOfService) {
  const lines = h("div", { class: "said", role: "log", "aria-label": "Output", "aria-live": "off", tabindex: 0 });
  const none = h("p", { class: "empty" }, "No output yet.");
  const state = h("span", { class: "dim", role: "status" }, "Following");
  const wraps = h("input", {
    type: "checkbox",
    checked: true,
    on: { change: () => lines.classList.toggle("long", !wraps.checked) },
  });
  const down = h(
    "button",
    { type: "button", class: "down", hidden: true, on: { click: () => toEnd() } },
    "To the newest line",
  );
  const narrowed = filter("Filter lines", () => {
    for (const line of lines.children) show(line, narrowed.wants(line.textContent));
  });
  const tools = h("div", { class: "row" }, narrowed.element, h("label", { class: "choice" }, wraps, " Wrap"), state);
  const element = h("section", { class: "log", "aria-label": "Logs" }, tools, none, lines, down);

  // Whoever reads above is left there.
  let isAtEnd = true;
  const toEnd = () => {
    lines.scrollTop = lines.scrollHeight;
  };
  lines.addEventListener(
    "scroll",
    () => {
      isAtEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 24;
      show(down, !isAtEnd);
    },
    { passive: true },
  );

  const shown = ({ task, time, isError, text: said }) => {
    const owner = isOfService && task && swarm.tasks.get(task);
    const line = h(
      "p",
      { class: isError && "error", title: isError && "Standard error" },
      time > 0 && h("time", {}, clock(time)),
      owner && h("b", {}, nameOf(owner)),
      said.replace(CONTROLS, ""),
    );
    if (!narrowed.wants(line.textContent)) line.hidden = true;
    return line;
  };
  // Each task tells so many of its last lines: of a thousand tasks, no more than are kept.
  const tasks = isOfService ? (swarm.ofService.get(id)?.length ?? 1) : 1;
  const source = new EventSource(asKnown(`/logs/${id}?tail=${Math.ceil(LINES_MAX / tasks)}`));
  let hasAnswered = false;
  source.addEventListener("open", () => {
    // Asked again, it tells the end of it again.
    lines.replaceChildren();
    hasAnswered = true;
    text(state, "Following");
  });
  source.addEventListener("lines", ({ data }) => {
    const told = JSON.parse(data);
    lines.append(...told.map(shown));
    while (lines.childElementCount > LINES_MAX) lines.firstElementChild.remove();
    show(none, false);
    if (isAtEnd) toEnd();
  });
  source.addEventListener("end", () => {
    source.close();
    text(state, "End of log");
  });
  source.addEventListener("error", () => {
    text(state, hasAnswered ? "Disconnected, retrying" : "Logs unavailable");
    attribute(state, "class", "dim");
  });
  return { element, close: () => source.close() };
}
