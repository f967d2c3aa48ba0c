// The HTTP routes, with their tasks and certificates.
import { h } from "./dom.js";
import { poll } from "./http.js";
import { filter, notices } from "./parts.js";
import { problemsOfType } from "./problems.js";
import { table, textColumn } from "./table.js";
import { dateTime } from "./words.js";

/** The pause between requests, in milliseconds. */
const REFRESH = 3000;

/** @type {Column<Route>[]} */
const COLUMNS = [
  textColumn("Route", (route) => route.Name, "wide"),
  textColumn("Service", (route) => (route.Port ? `${route.Service}:${route.Port}` : route.Service), "wide"),
  { title: "Tasks", kind: "number", sort: (route) => route.Tasks, text: (route) => (route.Port ? route.Tasks : "–") },
  textColumn("Protection", (route) => route.Protection, "wide"),
  textColumn("Certificate", (route) => route.TLS),
  {
    title: "Expires",
    sort: (route) => (route.ExpiresAt ? Date.parse(route.ExpiresAt) : Number.MAX_SAFE_INTEGER),
    text: (route) => (route.ExpiresAt ? dateTime(Date.parse(route.ExpiresAt)) : "–"),
  },
  textColumn("Error", (route) => route.Error, "wide"),
];

/** @param {(route: Route) => boolean} isShown @param {string} empty */
export function routeTable(isShown, empty) {
  const list = table({ name: "Routes", columns: COLUMNS, address: (route) => `#/services/${route.ServiceID}`, empty });
  const warnings = notices();
  /** @type {Route[] | undefined} */
  let rows;
  const refilter = () => rows && list.update(rows.filter(isShown));
  /** @param {{Routes: Route[], Warnings: string[]}} response */
  const onResponse = (response) => {
    rows = response.Routes;
    warnings.update(response.Warnings);
    refilter();
  };
  const close = poll("/routes", REFRESH, onResponse, (error) => warnings.update([`Cannot list the routes: ${error}`]));
  return { element: h("div", {}, warnings.element, list.element), refilter, close };
}

/** @returns {View} */
export function routes() {
  const problems = problemsOfType("route", "certificate");
  const search = filter("Filter routes", () => list.refilter());
  const list = routeTable((row) => search.matches(row.Name, row.Service, row.Protection, row.TLS, row.Error), "No matching routes.");
  const head = h("div", { class: "head" }, h("h1", {}, "Routes"), search.element);
  const element = h("div", {}, head, problems.element, list.element);
  return { element, update: problems.update, close: list.close, title: "Routes" };
}
