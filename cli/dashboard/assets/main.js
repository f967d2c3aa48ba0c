// Which view is shown, the keys that lead there, and what is said aloud.
import { text } from "./dom.js";
import { node, service, task } from "./details.js";
import { follow, standing, swarm } from "./feed.js";
import { events, networks, nodes, services, stacks } from "./lists.js";
import { overview } from "./overview.js";
import { passed } from "./parts.js";
import { routes } from "./routes.js";
import { volumes } from "./volumes.js";
import { number } from "./words.js";

const LISTS = { "": overview, services, nodes, stacks, networks, events, volumes, routes };
const DETAILS = { services: service, nodes: node, tasks: task };

const main = document.getElementById("main");
const links = [...document.querySelectorAll("[data-view]")];
const single = document.getElementById("single");
const help = document.getElementById("help");
let view;

/** The view that the address names: `#/services/ID/logs`. */
function find() {
  const [, kind = "", id, part] = location.hash.split("/");
  const make = id ? DETAILS[kind] : LISTS[kind];
  return make ? make(id && decodeURIComponent(id), part) : overview();
}

function open() {
  if (!swarm.isKnown) return;
  const isFirst = !view;
  view?.close?.();
  view = find();
  main.replaceChildren(view.element);
  view.update();
  document.title = view.title === "Overview" ? "skep" : `${view.title} – skep`;
  const kind = location.hash.split("/")[1] ?? "";
  for (const link of links) {
    const isHere = link.dataset.view === (kind === "tasks" ? "services" : kind);
    link.toggleAttribute("data-here", isHere);
    if (isHere) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  // Who has chosen a view reads on there.
  if (!isFirst && !main.contains(document.activeElement)) main.focus({ preventScroll: true });
  scrollTo(0, 0);
}

function update(changed) {
  const link = document.getElementById("link");
  link.className = `link ${swarm.trouble ? "lost" : swarm.isKnown ? "live" : ""}`;
  text(link.lastElementChild, swarm.trouble || (swarm.isKnown ? "Live" : "Connecting"));
  if (!swarm.isKnown) {
    if (swarm.trouble) text(main.querySelector(".empty"), swarm.trouble);
    return;
  }
  const { manager, version, mayChange } = swarm.about;
  text(document.getElementById("about"), `${manager}, skep ${version}${mayChange ? "" : ", read-only"}`);
  for (const link of links) {
    const count = link.querySelector(".count");
    const kind = link.dataset.view;
    if (count)
      text(
        count,
        number(
          kind === "stacks"
            ? new Set([...swarm.services.values()].map(({ stack }) => stack).filter(Boolean)).size
            : swarm[kind].size,
        ),
      );
  }
  if (view) view.update(changed);
  else open();
  if (!changed || changed.services || changed.nodes || changed.tasks) tell();
}

/** What is said aloud: services and nodes that stand otherwise than before. */
let before;
function tell() {
  const stands = new Map([...swarm.nodes.values()].map((node) => [node.id, [node.name, node.state]]));
  for (const service of swarm.services.values()) stands.set(service.id, [service.name, standing(service).word]);
  const news = [];
  for (const [id, [name, word]] of stands) {
    if (before && before.get(id)?.[1] !== word) news.push(`${name}: ${word}`);
  }
  before = stands;
  if (news.length)
    document.getElementById("said").textContent =
      news.length > 4 ? `${news.length} services and nodes have changed` : news.join(", ");
}

function step(direction) {
  const lines = [...main.querySelectorAll("tbody tr > td:first-child a, .news a, .places h3 a")];
  const at = lines.indexOf(document.activeElement);
  const next = lines[at < 0 ? (direction > 0 ? 0 : lines.length - 1) : at + direction];
  next?.focus();
  next?.scrollIntoView({ block: "nearest" });
}

document.addEventListener("keydown", (event) => {
  const isTyped = event.target.closest("input, textarea, dialog");
  if (event.key === "Escape" && event.target.matches("input[type=search]")) {
    event.target.value = "";
    event.target.dispatchEvent(new Event("input"));
    return event.target.blur();
  }
  if (isTyped || !single.checked || event.ctrlKey || event.altKey || event.metaKey) return undefined;
  const field = main.querySelector("input[type=search]");
  const keys = {
    "?": () => help.showModal(),
    "/": () => field?.focus(),
    j: () => step(1),
    k: () => step(-1),
    u: () => view?.up && (location.hash = view.up),
  };
  const link = links[Number(event.key) - 1];
  const act = link ? () => (location.hash = link.hash) : keys[event.key];
  if (!act) return undefined;
  event.preventDefault();
  return act();
});

// Who speaks to his computer would press them by chance.
single.checked = localStorage.getItem("single") !== "no";
single.addEventListener("change", () => localStorage.setItem("single", single.checked ? "yes" : "no"));
document.getElementById("keys").addEventListener("click", () => help.showModal());

// A line leads where its name does.
main.addEventListener("click", ({ target }) => {
  const link = target.closest("tbody tr")?.querySelector("td:first-child > a");
  if (link && !target.closest("a, button") && getSelection().isCollapsed) link.click();
});

addEventListener("hashchange", open);
setInterval(() => document.hidden || passed(), 5000);
follow(update);
