// The HTTP routes, with their tasks and certificates.
import { h, keyed, show } from "./dom.js";
import { poll } from "./feed.js";
import { filter, mark, table, textColumn } from "./parts.js";
import { dateTime } from "./words.js";

/** The pause between requests, in milliseconds. */
const REFRESH = 3000;

function expiry(route) {
  const time = Date.parse(route.ExpiresAt);
  return time ? `${dateTime(time)}${time < Date.now() ? " (expired)" : ""}` : "–";
}

const COLUMNS = [
  textColumn("Route", (route) => route.Name, "wide"),
  textColumn("Service", (route) => (route.Port ? `${route.Service}:${route.Port}` : route.Service), "wide"),
  { title: "Tasks", kind: "number", sort: (route) => route.Tasks, say: (route) => (route.Port ? route.Tasks : "–") },
  textColumn("Certificate", (route) => route.TLS),
  { title: "Expires", sort: (route) => Date.parse(route.ExpiresAt) || Number.MAX_SAFE_INTEGER, say: expiry },
  textColumn("Error", (route) => route.Error, "wide"),
];

export function routes() {
  const list = table({
    name: "Routes",
    columns: COLUMNS,
    address: (route) => `#/services/${route.ServiceID}`,
    empty: "No matching routes.",
  });
  const notices = h("div", { class: "notices", role: "status" });
  let [rows, warnings] = [undefined, []];

  const update = (changed) => {
    if (changed) return;
    show(list.element, rows !== undefined);
    list.update((rows ?? []).filter((row) => search.wants(row.Name, row.Service, row.TLS, row.Error)));
    keyed(notices, [...new Set(warnings)], String, (warning) => h("p", {}, mark("warn", warning)));
  };
  const received = (answer) => {
    // Routes from labels can share a name, so the position is the key.
    rows = answer.Routes.map((route, id) => ({ ...route, id }));
    warnings = answer.Warnings;
    update();
  };
  const failed = (error) => {
    warnings = [`Cannot list the routes: ${error.message}`];
    update();
  };
  const search = filter("Filter routes", () => update());
  const head = h("div", { class: "head" }, h("h1", {}, "Routes"), search.element);
  const close = poll("/routes", REFRESH, received, failed);
  return { element: h("div", {}, head, notices, list.element), update, close, title: "Routes" };
}
