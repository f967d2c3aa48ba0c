// A service's spec, and the differences between releases. The server withholds values that may be credentials.
import { h, prose, text } from "./dom.js";
import { swarm } from "./feed.js";
import { poll } from "./http.js";
import { notices } from "./parts.js";
import { table } from "./table.js";
import { duration } from "./words.js";

// The pauses between requests, in milliseconds.
export const SPEC_REFRESH = 5000;
const DIFF_REFRESH = 60_000;

/** A field belongs to the first section whose prefix it has. */
const SECTIONS = [
  ["Variables", "TaskTemplate.ContainerSpec.Env."],
  ["Container", "TaskTemplate.ContainerSpec."],
  ["Resources", "TaskTemplate.Resources."],
  ["Task", "TaskTemplate."],
  ["Service", ""],
];

/** @type {Record<string, string | undefined>} */
const ACTIONS = { create: "added", update: "changed", replace: "changed, with new tasks", remove: "removed" };

/** @param {string} field @param {FieldValue} value */
function formatValue(field, value) {
  if (value === null) return "–";
  if (field.endsWith(".Image")) return String(value).replace(/(@sha256:\w{12})\w+/, "$1");
  if (Array.isArray(value))
    return value.map((word) => (/^[^\s"]+$/.test(word) ? word : JSON.stringify(word))).join(" ");
  if (typeof value === "number" && value > 0) {
    if (/(Delay|Period|Interval|Timeout|Monitor|Window|Deadline|StopDrain)$/.test(field)) return duration(value);
    if (/(Bytes|ShmSize)$/.test(field)) return value % 2 ** 20 ? `${value} bytes` : `${value / 2 ** 20} MiB`;
    if (field.endsWith("NanoCPUs")) return `${value / 1e9} CPUs`;
    if (field.endsWith(".Mode")) return `0${value.toString(8)}`;
  }
  return (/Networks\[\d+\]\.Target$/.test(field) && swarm.networks.get(String(value))?.name) || String(value);
}

/** @template {object} T @param {string} name @param {Column<T>[]} columns @param {T[]} rows */
function section(name, columns, rows) {
  const list = table({ name, columns, empty: "" });
  if (rows.length) list.update(rows);
  return h("section", { class: "fields" }, h("h2", {}, name), list.element);
}

/**
 * Shows the response of `address`, with a button that requests its hidden values.
 * @template T
 * @param {string} address
 * @param {number} interval
 * @param {(response: T) => HTMLElement[]} render
 * @returns {Panel}
 */
function revealable(address, interval, render) {
  const [output, warnings, button] = [h("div"), notices(), h("button", { type: "button" })];
  let [isRevealed, shown] = [false, ""];
  /** @param {T} response */
  const onResponse = (response) => {
    warnings.update([]);
    const current = JSON.stringify(response);
    if (current !== shown) output.replaceChildren(...render(response));
    shown = current;
  };
  const load = () => {
    shown = "";
    output.replaceChildren();
    text(button, isRevealed ? "Hide values" : "Show hidden values");
    return poll(`${address}?reveal=${isRevealed}`, interval, onResponse, (error) =>
      warnings.update([`Cannot load the fields: ${error}`]),
    );
  };
  let stop = load();
  button.addEventListener("click", () => {
    stop();
    isRevealed = !isRevealed;
    stop = load();
  });
  const note = h("span", { class: "dim" }, "A read-only dashboard hides values that may contain credentials.");
  const tools = h("div", { class: "row tools" }, swarm.about.mayChange ? button : note);
  return { element: h("div", {}, tools, warnings.element, output), close: () => stop() };
}

/** @param {Field[]} fields */
function renderSpec(fields) {
  const groups = Map.groupBy(fields, ({ field }) => SECTIONS.findIndex(([, prefix]) => field.startsWith(prefix)));
  return SECTIONS.flatMap(([name, prefix], index) => {
    /** @type {Column<Field>[]} */
    const columns = [
      { title: "Name", text: ({ field }) => field.slice(prefix.length) },
      { title: "Value", text: ({ field, value }) => formatValue(field, value) },
    ];
    const rows = groups.get(index);
    return rows ? section(name, columns, rows) : [];
  });
}

/** @type {Column<FieldChange>[]} */
const DIFF_COLUMNS = [
  { title: "Field", text: ({ field }) => field.replace(/^TaskTemplate\.(ContainerSpec\.(?!Labels))?/, "") },
  { title: "Before", text: ({ field, before }) => formatValue(field, before) },
  { title: "After", text: ({ field, after }) => formatValue(field, after) },
];

/** The steps of a plan, or the differences between two releases. @param {DiffStep[]} steps */
export function renderSteps(steps) {
  return steps.flatMap(({ kind, name, action, changes, tasks, refused }) => [
    section(`${kind} ${name}: ${ACTIONS[action] ?? action}`, DIFF_COLUMNS, changes),
    ...(tasks.length ? [h("p", {}, `Stops and replaces ${tasks.join(", ")}.`)] : []),
    ...(refused ? [prose(h("p", { class: "wrong" }), `Refused: ${refused}`)] : []),
  ]);
}

/** @param {DiffStep[]} steps */
const renderDiff = (steps) =>
  steps.length ? renderSteps(steps) : [h("p", { class: "empty" }, "The releases do not differ.")];

/** @param {string} id */
export const serviceSpec = (id) =>
  revealable(`/services/${id}/spec`, SPEC_REFRESH, (/** @type {{fields: Field[]}} */ spec) => renderSpec(spec.fields));

/** @param {string} address */
export const releaseDiff = (address) => revealable(address, DIFF_REFRESH, renderDiff);
