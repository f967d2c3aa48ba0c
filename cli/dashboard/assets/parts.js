// What several views are made of.
import { attribute, h, keyed, show, text } from "./dom.js";
import { swarm } from "./feed.js";
import { ago, memory, number, processors } from "./words.js";

/** Lines that a list shows before it is asked for more. */
const LINES = 200;

/** A state by its mark and its word. */
export function mark(tone = "idle", word = "") {
  return set(h("span", {}, h("i"), h("span")), tone, word);
}

export function set(element, tone, word) {
  attribute(element, "class", `state ${tone}`);
  text(element.lastElementChild, word);
  return element;
}

/** A bar that is so full, with its words. */
export function bar(label) {
  const fill = h("i");
  const words = h("span");
  const element = h("span", { class: "bar" }, h("b", { role: "img", "aria-label": label }, fill), words);
  return {
    element,
    update(part, whole, said, tone = "") {
      const percent = whole ? Math.min(100, Math.round((100 * part) / whole)) : 0;
      if (element.percent !== percent) {
        fill.style.transform = `scaleX(${percent / 100})`;
        element.percent = percent;
        attribute(element.firstElementChild, "aria-label", `${label}: ${percent} %`);
      }
      attribute(element, "class", `bar ${tone || (percent >= 90 ? "warn" : "")}`);
      text(words, said);
    },
  };
}

/** Columns of what tasks use: of services, or of nodes, which have an end. */
export function loadColumns(isOfNodes) {
  const load = (line) => swarm.loads.get(line.id) ?? { cpu: 0, memoryMib: 0 };
  const of = (name, used, has, say) => ({
    title: name,
    kind: "number",
    sort: (line) => -used(line),
    make: isOfNodes
      ? () => {
          const { element, update } = bar(name);
          return { element, update: (line) => update(used(line), has(line), say(used(line))) };
        }
      : undefined,
    say: (line) => (used(line) ? say(used(line)) : "–"),
  });
  return [
    of(
      "CPU",
      (line) => load(line).cpu,
      (line) => line.nanoCpus / 1e7,
      processors,
    ),
    of(
      "Memory",
      (line) => load(line).memoryMib,
      (line) => line.memoryBytes / 2 ** 20,
      memory,
    ),
  ];
}

/**
 * A table that is brought up to date line by line. A column has a `title`, what it says of a line (`say`) or an element for it
 * (`make`), and by what it is sorted (`sort`). `address` is where a line leads; `empty` is said where there is none.
 */
export function table({ name, columns, address, empty, order = 0 }) {
  let [sorted, isDown, limit, lines] = [order, false, LINES, []];
  const heads = columns.map((column, at) => {
    const press = () => {
      [sorted, isDown] = [at, sorted === at && !isDown];
      update(lines);
    };
    const title = column.sort ? h("button", { type: "button", on: { click: press } }, column.title) : column.title;
    return h("th", { scope: "col", class: column.kind }, title);
  });
  const body = h("tbody");
  const more = h("button", { type: "button", class: "more", on: { click: () => ((limit = Infinity), update(lines)) } });
  const none = h("p", { class: "empty" }, empty);
  const grid = h("table", {}, h("caption", { class: "unseen" }, name), h("thead", {}, h("tr", {}, heads)), body);
  const element = h("div", { class: "lines" }, grid, more, none);

  const make = () => {
    const cells = columns.map((column, at) => {
      const part = column.make?.();
      const inner = at === 0 && address ? h("a", {}, part?.element) : part?.element;
      const cell = h("td", { class: column.kind, "data-title": column.title }, inner);
      cell.inner = part;
      return cell;
    });
    return h("tr", {}, cells);
  };
  const fill = (row, line) => {
    columns.forEach((column, at) => {
      const cell = row.children[at];
      const link = at === 0 && address ? cell.firstElementChild : undefined;
      if (cell.inner) cell.inner.update(line);
      else text(link ?? cell, column.say(line));
      if (link) attribute(link, "href", address(line));
    });
  };
  const update = (all) => {
    lines = all;
    const by = columns[sorted].sort;
    const compare = (a, b) => (typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b);
    const ordered = by ? [...all].sort((a, b) => compare(by(a), by(b)) * (isDown ? -1 : 1)) : all;
    heads.forEach((head, at) =>
      attribute(head, "aria-sort", by && at === sorted && (isDown ? "descending" : "ascending")),
    );
    keyed(body, ordered.slice(0, limit), (line) => line.id, make, fill);
    show(grid, all.length > 0);
    show(none, all.length === 0);
    show(more, all.length > limit);
    text(more, `Show all ${number(all.length)}`);
  };
  return { element, update };
}

/** A column of `table` that is sorted by what it shows. */
export const textColumn = (title, say, kind) => ({ title, say, sort: say, kind });

/** The tasks in a place, a square each. */
export function squares() {
  const element = h("a", { class: "squares" });
  const name = (task) => `${swarm.services.get(task.service)?.name ?? ""}.${task.slot || ""} ${task.state}`;
  element.addEventListener("pointerover", ({ target }) => target.task && (target.title = name(target.task)));
  element.addEventListener("click", (event) => {
    if (!event.target.task) return;
    event.preventDefault();
    location.hash = `#/tasks/${event.target.task.id}`;
  });
  const update = (tasks, tone, label, address) => {
    attribute(element, "aria-label", label);
    attribute(element, "href", address);
    keyed(
      element,
      tasks,
      (task) => task.id,
      () => h("i"),
      (square, task) => {
        if (square.task === task) return;
        square.task = task;
        attribute(square, "class", tone(task));
      },
    );
  };
  return { element, update };
}

/** For how long something is so: kept up to date by [`passed`]. */
export function since(element, time) {
  element.time = time;
  attribute(element, "data-since", "");
  text(element, time ? ago(time) : "");
}

export function passed() {
  for (const element of document.querySelectorAll("[data-since]")) text(element, element.time ? ago(element.time) : "");
}

/** Pairs of a name and what is said of it; what says nothing is left out. */
export function facts() {
  const element = h("dl", { class: "facts" });
  const update = (pairs) => {
    const said = pairs.filter(([, value]) => value);
    keyed(
      element,
      said,
      ([name]) => name,
      ([name]) => h("div", {}, h("dt", {}, name), h("dd")),
      (pair, [, value]) => {
        const place = pair.lastElementChild;
        if (typeof value === "string") text(place, value);
        else links(place, value);
      },
    );
  };
  return { element, update };
}

/** Pairs of a text and where it leads. */
export function links(place, pairs) {
  keyed(
    place,
    pairs,
    ([, address]) => address,
    () => h("a"),
    (link, [said, address]) => {
      text(link, said);
      attribute(link, "href", address);
    },
  );
}

/** A field that narrows a list. */
export function filter(label, changed) {
  const field = h("input", {
    type: "search",
    placeholder: label,
    "aria-label": label,
    class: "filter",
    on: { input: changed },
  });
  const wants = (...texts) => {
    const words = field.value.toLowerCase().split(/\s+/);
    const said = texts.join(" ").toLowerCase();
    return words.every((word) => said.includes(word));
  };
  return { element: field, wants };
}
