// Routing, the sidebar, keyboard shortcuts and announcements for screen readers.
import { attribute, find, prose, show, text } from "./dom.js";
import { events } from "./events.js";
import { followSwarm, servicesByStack, swarm } from "./feed.js";
import { networks, nodes, services, stacks } from "./lists.js";
import { node } from "./node.js";
import { overview } from "./overview.js";
import { allProblems } from "./problems.js";
import { routes } from "./routes.js";
import { service } from "./service.js";
import { stack } from "./stack.js";
import { followStatus, serviceState, status } from "./status.js";
import { task } from "./task.js";
import { volumes } from "./volumes.js";
import { many, number } from "./words.js";

const LISTS = new Map(Object.entries({ services, nodes, stacks, networks, events, volumes, routes }));
const DETAILS = new Map(Object.entries({ services: service, nodes: node, stacks: stack, tasks: task }));

const [main, page, banner] = ["#main", "#page", "#banner"].map((selector) => find(selector, HTMLElement));
const links = [...find("header nav", HTMLElement).querySelectorAll("a")];
const shortcuts = find("#single", HTMLInputElement);
const help = find("#help", HTMLDialogElement);
/** Shown while the swarm's objects cannot be loaded, as without a quorum. */
const fallback = allProblems();
/** @type {View | undefined} */
let view;

/** Opens the page that the address names, such as `#/services/ID/logs`. */
function open() {
  if (!swarm.isLoaded) return;
  const [, kind = "", id, tab] = location.hash.split("?")[0].split("/");
  const isFirst = !view;
  view?.close?.();
  view = (id ? DETAILS.get(kind)?.(decode(id), tab) : LISTS.get(kind)?.()) ?? overview();
  page.replaceChildren(view.element);
  view.update?.();
  document.title = view.title === "Overview" ? "skep" : `${view.title} – skep`;
  for (const link of links)
    attribute(link, "aria-current", link.dataset.view === (kind === "tasks" ? "services" : kind) && "page");
  if (!isFirst && !main.contains(document.activeElement)) main.focus({ preventScroll: true });
  scrollTo(0, 0);
}

/** @param {string} id */
function decode(id) {
  try {
    return decodeURIComponent(id);
  } catch {
    return id;
  }
}

/** @param {Delta} [delta] */
function update(delta) {
  updateConnection();
  if (!swarm.isLoaded) {
    fallback.update();
    if (!fallback.element.isConnected && (swarm.error || status.error || status.report?.problems.length))
      page.replaceChildren(fallback.element);
    return;
  }
  updateSidebar();
  if (view) view.update?.(delta);
  else open();
  if (!delta || delta.nodes) announceChanges();
}

function updateConnection() {
  // A browser does not tell why a websocket has failed, but the request for the status does.
  const warning = swarm.error
    ? `This page is not up to date: ${(!status.report && status.error) || swarm.error}`
    : status.error && `Problems and service states are unknown: ${status.error}`;
  const isLive = !warning && swarm.isLoaded && Boolean(status.report);
  prose(banner, warning);
  show(banner, Boolean(warning));
  // This turns everything green to grey.
  document.body.classList.toggle("stale", !isLive);
  attribute(find("#link", HTMLElement), "class", `link ${warning ? "lost" : "live"}`);
  text(find("#link span", HTMLElement), warning ? "Not up to date" : isLive ? "Live" : "Connecting");
}

function updateSidebar() {
  const { manager, version, mayChange } = swarm.about;
  text(find("#about", HTMLElement), `${manager}, skep ${version}${mayChange ? "" : "\nRead-only"}`);
  const lists = { services: swarm.services, nodes: swarm.nodes, networks: swarm.networks, stacks: servicesByStack() };
  for (const [kind, { size }] of Object.entries(lists))
    text(find(`[data-view=${kind}] .count`, HTMLElement), number(size));
  const problems = status.report?.problems.length;
  text(find("#problem-count", HTMLElement), problems ? many(problems, "problem") : "");
}

/** @type {Map<string, string> | undefined} */
let announced;

/** Tells screen readers which services and nodes have changed their state. */
function announceChanges() {
  if (!status.report) return;
  const states = new Map([...swarm.nodes.values()].map((node) => [node.id, `${node.name}: ${node.state}`]));
  for (const service of swarm.services.values()) states.set(service.id, `${service.name}: ${serviceState(service)[1]}`);
  const changes = [...states]
    .filter(([id, state]) => announced && announced.get(id) !== state)
    .map(([, state]) => state);
  announced = states;
  const summary = changes.length > 4 ? `${changes.length} services and nodes have changed` : changes.join(", ");
  if (summary) text(find("#announcement", HTMLElement), summary);
}

/** @param {1 | -1} direction */
function focusRow(direction) {
  const rows = [...main.querySelectorAll("a")].filter((link) =>
    link.matches("td:first-child a, .problems li > [href], .nodes h3 a"),
  );
  const index = rows.findIndex((row) => row === document.activeElement);
  const next = rows[index < 0 ? (direction > 0 ? 0 : rows.length - 1) : index + direction];
  next?.focus();
  next?.scrollIntoView({ block: "nearest" });
}

document.addEventListener("keydown", (event) => {
  const { target, key } = event;
  if (key === "Escape" && target instanceof HTMLInputElement && target.type === "search") {
    target.value = "";
    target.dispatchEvent(new Event("input"));
    return target.blur();
  }
  const isTyping = target instanceof Element && target.closest("input, select, textarea, dialog");
  if (isTyping || !shortcuts.checked || event.ctrlKey || event.altKey || event.metaKey) return;
  const link = links[Number(key) - 1];
  if (link) location.hash = link.hash;
  else if (key === "?") help.showModal();
  else if (key === "/") [...main.querySelectorAll("input")].find(({ type }) => type === "search")?.focus();
  else if (key === "j" || key === "k") focusRow(key === "j" ? 1 : -1);
  else if (key === "u" && view?.up) location.hash = view.up;
  else return;
  event.preventDefault();
});

// Speech input can trigger single-key shortcuts by accident, so they can be turned off.
shortcuts.checked = localStorage.getItem("single") !== "no";
shortcuts.addEventListener("change", () => localStorage.setItem("single", shortcuts.checked ? "yes" : "no"));
find("#keys", HTMLElement).addEventListener("click", () => help.showModal());

// Following the link would change the address, and with it the page.
find(".skip", HTMLElement).addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});

// A click on a row follows the link in its first cell.
main.addEventListener("click", ({ target }) => {
  if (!(target instanceof Element) || target.closest("a, button") || !getSelection()?.isCollapsed) return;
  target.closest("tbody tr")?.firstElementChild?.querySelector("a")?.click();
});

addEventListener("hashchange", open);
// An empty delta refreshes the relative times.
setInterval(() => document.hidden || view?.update?.({}), 5000);
followSwarm(update);
followStatus(update);
