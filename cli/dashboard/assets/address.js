// The searches and filters in the page's address, such as `#/services?filter=web`, so that a reload, Back and a link keep them.

const parameters = () => new URLSearchParams(location.hash.split("?")[1]);

/** @param {string} name */
export const parameter = (name) => parameters().get(name) ?? "";

/** An empty value removes its parameter. @param {Record<string, string>} values */
export function setParameters(values) {
  const all = parameters();
  for (const [name, value] of Object.entries(values)) {
    if (value) all.set(name, value);
    else all.delete(name);
  }
  history.replaceState(undefined, "", `${location.hash.split("?")[0] || "#/"}${all.size ? `?${all}` : ""}`);
}
