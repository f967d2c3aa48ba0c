// Follows or searches the logs of a task, a service or a stack.
import { parameter, setParameters } from "./address.js";
import { h, show, text } from "./dom.js";
import { isAlive, readLog, swarm, taskName } from "./feed.js";
import { heading, notices } from "./parts.js";
import { status } from "./status.js";
import { dayAndClock, many } from "./words.js";

const LINES_MAX = 5000;
/** How soon a followed log is asked for again after a failure, or while a node is missing from it, in milliseconds. */
const RETRY = 5000;
/** Terminal escape sequences and control characters. */
const CONTROLS = /\x1b\[[0-9;?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f]/g;

/** @param {string} line */
export const printable = (line) => line.replaceAll("\r", "\n").replace(CONTROLS, "");

/** @param {LogLine} line @param {boolean} showsTask */
function logRow({ task, name, time, isError, log }, showsTask) {
  const known = swarm.tasks.get(task);
  return h(
    "p",
    { class: isError && "error", title: isError && "Standard error" },
    Date.parse(time) > 0 && h("time", {}, dayAndClock(Date.parse(time))),
    showsTask && h("b", { title: task }, known ? taskName(known) : name),
    printable(log),
  );
}

/** The search fields, which are those of the address. Empty ones mean following. @param {() => void} onChange */
function searchForm(onChange) {
  const pattern = h("input", {
    type: "search",
    class: "filter",
    name: "search",
    placeholder: "Search the logs",
    "aria-label": "Search the logs",
  });
  const [since, until] = ["since", "until"].map((name) => h("input", { type: "datetime-local", name }));
  const regex = h("input", { type: "checkbox" });
  for (const field of [pattern, since, until]) field.value = parameter(field.name);
  regex.checked = Boolean(parameter("regex"));
  const form = h(
    "form",
    { class: "row", role: "search" },
    pattern,
    h("label", { class: "choice" }, regex, " Regular expression"),
    h("label", { class: "choice" }, "Since ", since),
    h("label", { class: "choice" }, "Until ", until),
    h("button", {}, "Search"),
    h("button", { type: "reset" }, "Follow"),
  );
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    setParameters({ search: pattern.value, regex: regex.checked ? "1" : "", since: since.value, until: until.value });
    onChange();
  });
  form.addEventListener("reset", () => {
    setParameters({ search: "", regex: "", since: "", until: "" });
    onChange();
  });
  return form;
}

/** The search that the address names, if any. */
function searchOfAddress() {
  const [since, until] = ["since", "until"].map((name) => new Date(parameter(name)).toJSON() ?? undefined);
  const grep = parameter("search") || undefined;
  return (grep ?? since ?? until) ? { grep, isRegex: Boolean(parameter("regex")), since, until } : undefined;
}

/** The lines, in a box that stays at its end unless the user has scrolled up. */
function outputBox() {
  const element = h("div", { class: "output", role: "log", "aria-label": "Output", "aria-live": "off", tabindex: 0 });
  const scrollToEnd = () => element.scrollTo({ top: element.scrollHeight });
  const jump = h("button", { type: "button", class: "down", hidden: true, on: { click: scrollToEnd } }, "Jump to the end");
  const stayAtEnd = () => jump.hidden && scrollToEnd();
  element.addEventListener("scroll", () =>
    show(jump, element.scrollHeight - element.scrollTop - element.clientHeight >= 24),
  );
  new ResizeObserver(stayAtEnd).observe(element);
  /** @param {HTMLElement[]} rows */
  const append = (rows) => {
    element.append(...rows);
    while (element.childElementCount > LINES_MAX) element.firstElementChild?.remove();
    stayAtEnd();
  };
  return { element, jump, append };
}

/** @param {"stack" | "service" | "task"} kind @param {string} name Or an ID. @returns {Panel} */
export function logs(kind, name) {
  const [output, state, warnings] = [outputBox(), h("span", { class: "dim", role: "status" }), notices()];
  const wrap = h("input", { type: "checkbox", checked: true });
  wrap.addEventListener("change", () => {
    output.element.classList.toggle("long", !wrap.checked);
    output.append([]);
  });
  const tasks = () =>
    [...swarm.tasks.values()].filter((task) =>
      kind === "stack" ? swarm.services.get(task.service)?.stack === name : [task.id, task.service].includes(name),
    );

  const start = () => {
    const search = searchOfAddress();
    /** The time of each task's last line. Lines up to those in `resumed` are sent again, and dropped. @type {Map<string, string>} */
    const newest = new Map();
    let [resumed, timer, isFinished] = [new Map(), 0, false];
    /** @type {string[]} */
    let messages = [];
    const request = () => {
      if (isFinished) return undefined;
      clearTimeout(timer);
      [resumed, timer, messages] = [new Map(newest), 0, []];
      // A notice that still holds comes again by then.
      setTimeout(() => isFinished || warnings.update(messages), 2000);
      text(state, search ? "Searching…" : "Following");
      // The tail applies to each task.
      return { name, isStack: kind === "stack", ...(search ?? { tail: Math.ceil(LINES_MAX / (tasks().length || 1)) }) };
    };
    /** @param {LogBatch} batch */
    const onBatch = ({ lines, failure, isFinal, isEnd }) => {
      if (isFinished) return;
      const rows = [];
      for (const line of lines) {
        if ("notice" in line) messages.push(line.notice);
        else if (line.time > (resumed.get(line.task) ?? "")) {
          newest.set(line.task, line.time);
          rows.push(logRow(line, kind !== "task"));
        }
      }
      output.append(rows);
      if (failure) messages.push(failure);
      if (messages.length) warnings.update(messages);
      const mayGoOn = !search && !isFinal && (Boolean(failure) || messages.length > 0 || tasks().some(isAlive));
      if (mayGoOn && (isEnd || messages.length)) timer ||= setTimeout(() => reader.restart(), RETRY);
      isFinished = !mayGoOn && Boolean(isEnd || failure);
      const count = `${many(output.element.childElementCount, "matching line")}${messages.length ? " (incomplete)" : ""}`;
      if (isFinished) text(state, failure ? "Logs unavailable" : search ? count : "End of log");
      else if (failure) text(state, "Interrupted, retrying");
    };
    output.element.replaceChildren();
    show(output.jump, false);
    warnings.update([]);
    text(state, "Connecting");
    const reader = readLog(request, onBatch);
    return () => {
      isFinished = true;
      clearTimeout(timer);
      reader.stop();
    };
  };
  let stop = start();
  const form = searchForm(() => {
    stop();
    stop = start();
  });
  const footer = h("div", { class: "row" }, h("label", { class: "choice" }, wrap, " Wrap lines"), state);
  // The page's banner says why.
  const update = () => show(state, !swarm.error && !status.error);
  const parts = [form, footer, warnings.element, output.element, output.jump];
  return { element: h("section", { class: "log", "aria-label": "Logs" }, parts), update, close: () => stop() };
}

/**
 * The page of an object that the swarm does not have. The nodes keep the logs of a removed one.
 * @param {"stack" | "service" | "task"} kind
 * @param {string} name
 * @param {Link} parent
 * @returns {View}
 */
export function removed(kind, name, parent) {
  const [head, { element, close }] = [heading(parent, name), logs(kind, name)];
  head.update(["idle", `this ${kind} does not exist`]);
  return { element: h("div", {}, head.element, element), close, title: "Not found", up: parent[1] };
}
