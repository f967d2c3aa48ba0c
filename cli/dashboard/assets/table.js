// Sortable tables that are updated row by row.
import { attribute, h, keyed, prose, show, text } from "./dom.js";
import { badge, bar } from "./parts.js";
import { RANK } from "./status.js";
import { number } from "./words.js";

/** The number of rows before "Show all". */
const ROWS = 200;
const COLLATOR = new Intl.Collator("en", { numeric: true });

/** @param {string | number} a @param {string | number} b */
export const compare = (a, b) => (typeof a === "string" ? COLLATOR.compare(a, String(b)) : a - Number(b));

/**
 * Shows nothing before its first update. Rows are identified by their `id`, or else by their position.
 * @template {object} T
 * @param {TableOptions<T>} options
 * @returns {Widget<T[]>}
 */
export function table({ name, columns, address, empty }) {
  let [sortedBy, isDescending, limit] = [0, false, ROWS];
  /** @type {T[]} */
  let rows = [];
  const headers = columns.map((column, index) => {
    const click = () => {
      [sortedBy, isDescending] = [index, sortedBy === index && !isDescending];
      update(rows);
    };
    const title = column.sort ? h("button", { type: "button", on: { click } }, column.title) : column.title;
    return h("th", { scope: "col", class: column.kind }, title);
  });
  const body = keyed(
    h("tbody"),
    () => tableRow(columns, address),
    (row, index) => ("id" in row ? row.id : index),
  );
  const more = h("button", { type: "button", class: "more" });
  more.addEventListener("click", () => {
    limit = Infinity;
    update(rows);
  });
  const none = h("p", { class: "empty" }, empty);
  const grid = h(
    "table",
    {},
    h("caption", { class: "unseen" }, name),
    h("thead", {}, h("tr", {}, headers)),
    body.element,
  );
  const element = h("div", { class: "lines", hidden: true }, grid, more, none);

  /** @param {T[]} all */
  const update = (all) => {
    rows = all;
    const key = columns[sortedBy].sort;
    const sorted = key ? all.toSorted((a, b) => compare(key(a), key(b)) * (isDescending ? -1 : 1)) : all;
    const order = isDescending ? "descending" : "ascending";
    headers.forEach((header, index) => attribute(header, "aria-sort", key && index === sortedBy && order));
    body.update(sorted.slice(0, limit));
    show(element, true);
    show(grid, all.length > 0);
    show(none, all.length === 0);
    show(more, all.length > limit);
    text(more, `Show all ${number(all.length)}`);
  };
  return { element, update };
}

/** @template T @param {Column<T>[]} columns @param {(row: T) => string} [address] @returns {Widget<T>} */
function tableRow(columns, address) {
  const element = h("tr");
  const cells = columns.map((column, index) => {
    const widget = column.widget?.();
    const link = index === 0 && address ? h("a", {}, widget?.element) : undefined;
    const cell = h("td", { class: column.kind, "data-title": column.title }, link ?? widget?.element);
    element.append(cell);
    return (/** @type {T} */ row) => {
      if (widget) widget.update(row);
      else if (column.kind === "wide") prose(link ?? cell, String(column.text?.(row) ?? ""));
      else text(link ?? cell, column.text?.(row));
      if (link) attribute(link, "href", address?.(row));
    };
  });
  return { element, update: (row) => cells.forEach((update) => update(row)) };
}

/** @type {<T>(title: string, text: (row: T) => string, kind?: string) => Column<T>} */
export const textColumn = (title, text, kind) => ({ title, text, sort: text, kind });

/**
 * Sorts the largest first.
 * @type {<T>(title: string, value: (row: T) => number, format?: (value: number) => string) => Column<T>}
 */
export const numberColumn = (title, value, format = number) => ({
  title,
  kind: "number",
  sort: (row) => -value(row),
  text: (row) => format(value(row)),
});

/** @type {<T>(state: (row: T) => State) => Column<T>} */
export const stateColumn = (state) => ({
  title: "State",
  sort: (row) => RANK[state(row)[0]],
  widget() {
    const { element, update } = badge();
    return { element, update: (row) => update(state(row)) };
  },
});

/** @type {<T>(title: string, value: (row: T) => [part: number, whole: number, label: string, tone?: Tone]) => Column<T>} */
export const barColumn = (title, value) => ({
  title,
  sort: (row) => -value(row)[0],
  widget() {
    const { element, update } = bar(title);
    return { element, update: (row) => update(...value(row)) };
  },
});
