// Follows or searches the logs of a task, a service or a stack.
import { h, show, text } from "./dom.js";
import { swarm, taskName } from "./feed.js";
import { withToken } from "./http.js";
import { notices } from "./parts.js";
import { dayAndClock, many } from "./words.js";

const LINES_MAX = 5000;
/** Terminal escape sequences and control characters. */
const CONTROLS = /\x1b\[[0-9;?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f]/g;

/** @param {LogLine} line @param {boolean} showsTask */
function logRow({ task, name, time, isError, text }, showsTask) {
  const known = swarm.tasks.get(task);
  return h(
    "p",
    { class: isError && "error", title: isError && "Standard error" },
    time > 0 && h("time", {}, dayAndClock(time)),
    showsTask && h("b", { title: task }, known ? taskName(known) : name),
    text.replace(CONTROLS, ""),
  );
}

/** The search fields. Empty ones mean following. @param {(query: URLSearchParams) => void} onSubmit */
function searchForm(onSubmit) {
  const pattern = h("input", {
    type: "search",
    class: "filter",
    placeholder: "Regular expression",
    "aria-label": "Search the logs",
  });
  const [since, until] = ["since", "until"].map((name) => h("input", { type: "datetime-local", name }));
  const form = h(
    "form",
    { class: "row", role: "search" },
    pattern,
    h("label", { class: "choice" }, "Since ", since),
    h("label", { class: "choice" }, "Until ", until),
    h("button", {}, "Search"),
    h("button", { type: "reset" }, "Follow"),
  );
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const query = new URLSearchParams(pattern.value ? { grep: pattern.value } : {});
    for (const { name, value } of [since, until]) if (value) query.set(name, new Date(value).toISOString());
    onSubmit(query);
  });
  form.addEventListener("reset", () => onSubmit(new URLSearchParams()));
  return form;
}

/** @param {string} address @param {Service[]} [services] Omitted for a single task. @returns {Panel} */
export function logs(address, services) {
  const output = h("div", { class: "output", role: "log", "aria-label": "Output", "aria-live": "off", tabindex: 0 });
  const [state, warnings] = [h("span", { class: "dim", role: "status" }), notices()];
  const wrap = h("input", { type: "checkbox", checked: true });
  wrap.addEventListener("change", () => output.classList.toggle("long", !wrap.checked));
  const scrollToEnd = () => output.scrollTo({ top: output.scrollHeight });
  const jump = h(
    "button",
    { type: "button", class: "down", hidden: true, on: { click: scrollToEnd } },
    "Jump to the end",
  );
  output.addEventListener("scroll", () =>
    show(jump, output.scrollHeight - output.scrollTop - output.clientHeight >= 24),
  );

  /** @param {URLSearchParams} query */
  const connect = (query) => {
    const isSearch = query.size > 0;
    // The tail applies to each task.
    const tasks = services?.flatMap(({ id }) => swarm.tasksByService.get(id) ?? []).length || 1;
    if (!isSearch) query.set("tail", String(Math.ceil(LINES_MAX / tasks)));
    /** @type {string[]} */
    let messages = [];
    /** @param {string} label */
    const clear = (label) => {
      messages = [];
      warnings.update(messages);
      output.replaceChildren();
      show(jump, false);
      text(state, label);
    };
    /** @param {string} label */
    const finish = (label) => {
      events.close();
      text(state, label);
    };
    clear(isSearch ? "Searching…" : "Connecting");
    const events = new EventSource(withToken(`${address}?${query}`));
    // After a reconnection the server sends the tail again.
    events.addEventListener("open", () => clear(isSearch ? "Searching…" : "Following"));
    events.addEventListener("lines", ({ data }) => {
      for (const line of /** @type {LogLine[]} */ (JSON.parse(data))) {
        if (line.task) output.append(logRow(line, Boolean(services)));
        else messages.push(line.text);
      }
      warnings.update(messages);
      while (output.childElementCount > LINES_MAX) output.firstElementChild?.remove();
      if (jump.hidden) scrollToEnd();
    });
    events.addEventListener("end", () => {
      const count = many(output.childElementCount, "matching line");
      finish(isSearch ? `${count}${messages.length ? " (incomplete)" : ""}` : "End of log");
    });
    events.addEventListener("failure", ({ data }) => {
      warnings.update([JSON.parse(data)]);
      finish("Logs unavailable");
    });
    events.addEventListener("error", () => {
      if (isSearch || events.readyState === EventSource.CLOSED) finish("The connection to the dashboard failed");
      else text(state, "Disconnected, retrying");
    });
    return events;
  };
  let source = connect(new URLSearchParams());
  const form = searchForm((query) => {
    source.close();
    source = connect(query);
  });
  const footer = h("div", { class: "row" }, h("label", { class: "choice" }, wrap, " Wrap lines"), state);
  const element = h("section", { class: "log", "aria-label": "Logs" }, form, footer, warnings.element, output, jump);
  return { element, close: () => source.close() };
}
