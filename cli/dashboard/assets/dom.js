// DOM helpers. Elements are created once and changed only where they differ, which preserves focus and selection.

/** @typedef {Node | string | false | null | undefined} Child */

/**
 * Creates an element. `on` holds its listeners; `false`, `null` and `undefined` omit an attribute or a child.
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {{on?: Record<string, (event: Event) => void>, [name: string]: unknown}} [options]
 * @param {(Child | Child[])[]} children
 */
export function h(tag, { on = {}, ...attributes } = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) attribute(element, name, value);
  for (const [name, listener] of Object.entries(on)) element.addEventListener(name, listener);
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

/** @param {string} tag @param {Record<string, unknown>} attributes @param {Node[]} children */
export function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) attribute(element, name, value);
  element.append(...children);
  return element;
}

/** An element of index.html. @template {Element} T @param {string} selector @param {new () => T} type */
export function find(selector, type) {
  const element = document.querySelector(selector);
  if (element instanceof type) return element;
  throw new Error(`the page has no ${selector}`);
}

/** @param {Element} element @param {string} name @param {unknown} value */
export function attribute(element, name, value) {
  const content = value === true ? "" : String(value);
  if (value == null || value === false) element.removeAttribute(name);
  else if (element.getAttribute(name) !== content) element.setAttribute(name, content);
}

/** @param {Element} element @param {string | number | undefined} value */
export function text(element, value) {
  const content = String(value ?? "");
  if (element.textContent !== content) element.textContent = content;
}

/** Sets a text of the engine, in which commands are between backticks. @param {HTMLElement} element @param {string} content */
export function prose(element, content) {
  const parts = content.split(/`([^`]+)`/);
  if (element.textContent !== parts.join(""))
    element.replaceChildren(...parts.map((part, index) => (index % 2 ? h("code", {}, part) : part)));
  return element;
}

/** @param {HTMLElement} element @param {boolean} isShown */
export function show(element, isShown) {
  if (element.hidden === isShown) element.hidden = !isShown;
}

/**
 * Keeps one child of `parent` for each item, in order. An item with a known key reuses its widget.
 * @template T
 * @param {HTMLElement} parent
 * @param {(item: T) => {element: HTMLElement, update?: (item: T) => void}} create
 * @param {(item: T, index: number) => unknown} key
 * @returns {Widget<T[]>}
 */
export function keyed(parent, create, key) {
  /** @type {Map<unknown, ReturnType<typeof create>>} */
  const widgets = new Map();
  return {
    element: parent,
    update(items) {
      const focused = document.activeElement;
      const current = new Map(items.map((item, index) => [key(item, index), item]));
      for (const [id, { element }] of widgets) {
        if (current.has(id)) continue;
        element.remove();
        widgets.delete(id);
      }
      let next = parent.firstElementChild;
      for (const [id, item] of current) {
        const widget = widgets.get(id) ?? create(item);
        widgets.set(id, widget);
        widget.update?.(item);
        if (widget.element === next) next = next.nextElementSibling;
        else parent.insertBefore(widget.element, next);
      }
      // A moved element loses the focus.
      if (focused instanceof HTMLElement && focused !== document.activeElement && parent.contains(focused))
        focused.focus({ preventScroll: true });
    },
  };
}
