// Styles xterm.js without 'unsafe-inline' in the Content-Security-Policy.
//
// xterm.js creates <style> elements, and sets the style attribute of spans for 24-bit colours. The policy blocks both,
// and xterm.js supports no nonce. This module redirects both to the CSS Object Model, which only scripts can reach, so
// styles in markup stay blocked.
import { h } from "./dom.js";

/** Replaces a <style> element with a constructed style sheet. */
class AdoptedStyle extends HTMLElement {
  sheet = new CSSStyleSheet();

  /** @param {string} css */
  set textContent(css) {
    this.sheet.replaceSync(css);
  }

  connectedCallback() {
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, this.sheet];
  }

  disconnectedCallback() {
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => sheet !== this.sheet);
  }
}
customElements.define("adopted-style", AdoptedStyle);

/** @this {HTMLElement} @param {string} name @param {string} value */
function setAttribute(name, value) {
  if (name === "style") this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
}

// The option `documentOverride` would leave the document alone, but the scroll bar of xterm.js 6.0 ignores it.
const createElement = document.createElement.bind(document);
/** @param {string} tag @param {ElementCreationOptions} [options] */
document.createElement = (tag, options) => {
  const element = tag === "style" ? new AdoptedStyle() : createElement(tag, options);
  if (tag === "span") element.setAttribute = setAttribute;
  return element;
};

await new Promise((load, reject) => {
  const error = () => reject(new Error("xterm.css is unavailable"));
  document.head.append(h("link", { rel: "stylesheet", href: "/vendor/xterm.css", on: { load, error } }));
});
