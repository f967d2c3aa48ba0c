// Small widgets that several pages use.
import { parameter, setParameters } from "./address.js";
import { attribute, h, keyed, prose, show, text } from "./dom.js";

/** @param {string} name */
export const stackAddress = (name) => `#/stacks/${encodeURIComponent(name)}`;

/** A state's symbol and label. @param {State} initial */
export function badge(initial = ["idle", ""]) {
  const caption = h("span");
  const element = h("span", {}, h("i"), caption);
  /** @param {State} state */
  const update = ([tone, label]) => {
    attribute(element, "class", `state ${tone}`);
    prose(caption, label);
  };
  update(initial);
  return { element, update };
}

/** A progress bar with a caption. @param {string} name */
export function bar(name) {
  const [fill, caption] = [h("i"), h("span")];
  const track = h("b", { role: "img", "aria-label": name }, fill);
  const element = h("span", { class: "bar" }, track, caption);
  /** @param {number} part @param {number} whole @param {string} label @param {Tone} tone */
  const update = (part, whole, label, tone = "idle") => {
    const percent = whole ? Math.min(100, Math.round((100 * part) / whole)) : 0;
    fill.style.transform = `scaleX(${percent / 100})`;
    show(track, whole > 0);
    attribute(track, "aria-label", `${name}: ${percent}%`);
    attribute(element, "class", `bar ${tone}`);
    text(caption, label);
  };
  return { element, update };
}

/** Warnings. @returns {Widget<string[]>} */
export const notices = () =>
  keyed(
    h("div", { class: "notices", role: "status" }),
    (message) => ({ element: h("p", {}, badge(["warn", message]).element) }),
    String,
  );

/** @returns {Widget<Link[]>} */
export const links = () =>
  keyed(h("span", { class: "links" }), ([label, href]) => ({ element: h("a", { href }, label) }), String);

/** Named values, each with an optional link. Empty ones are omitted. */
export function facts() {
  /** @typedef {[name: string, value: string | undefined, address?: string]} Fact */
  /** @param {Fact} fact @returns {Widget<Fact>} */
  const create = ([name, , href]) => {
    const content = h(href ? "a" : "span", { href });
    return {
      element: h("div", {}, h("dt", {}, name), h("dd", {}, content)),
      update: ([, value]) => prose(content, value ?? ""),
    };
  };
  const { element, update } = keyed(h("dl", { class: "facts" }), create, ([name, , href]) => `${name} ${href}`);
  return { element, update: (/** @type {Fact[]} */ all) => update(all.filter(([, value]) => value)) };
}

/** A field that filters a list. @param {string} label @param {() => void} onInput */
export function filter(label, onInput) {
  const element = h("input", {
    type: "search",
    placeholder: label,
    "aria-label": label,
    class: "filter",
    value: parameter("filter"),
  });
  element.addEventListener("input", () => {
    setParameters({ filter: element.value });
    onInput();
  });
  /** @param {string[]} texts */
  const matches = (...texts) => {
    const content = texts.join(" ").toLowerCase();
    const words = element.value.toLowerCase().split(/\s+/);
    return words.every((word) => content.includes(word));
  };
  return { element, matches };
}

/**
 * The heading of an object's page.
 * @param {Link} parent
 * @param {string} name
 * @param {HTMLElement} [actions]
 */
export function heading([label, href], name, actions) {
  const state = badge();
  const element = h(
    "div",
    { class: "head" },
    h("a", { href, class: "up" }, label),
    h("h1", {}, name),
    state.element,
    actions,
  );
  return { element, update: state.update };
}

/**
 * Tabs, and the panel of the selected one. A tab's address ends with its name in lower case.
 * @param {string} base
 * @param {string | undefined} selected
 * @param {Record<string, () => Panel>} panels
 */
export function tabs(base, selected, panels) {
  const names = Object.keys(panels);
  const current = names.find((name) => name.toLowerCase() === selected) ?? names[0];
  const anchors = names.map((name) =>
    h("a", { href: `${base}/${name.toLowerCase()}`, "aria-current": name === current && "page" }, name),
  );
  const { element, update, close } = panels[current]();
  return { elements: [h("nav", { class: "tabs", "aria-label": "Tabs" }, anchors), element], update, close };
}

/** The page of an object that does not exist. @param {string} kind @param {string} href @returns {View} */
export function notFound(kind, href) {
  const element = h("p", { class: "empty" }, `This ${kind} does not exist. `, h("a", { href }, "Back to the list"));
  return { element, title: "Not found" };
}
