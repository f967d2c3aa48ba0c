// The lists of everything of a kind.
import { h, keyed, show, text } from "./dom.js";
import { isAlive, isRunning, nodeName, standing, swarm, toneOf } from "./feed.js";
import { bar, filter, links, loadColumns, mark, set, since, table } from "./parts.js";
import { clock, happened, many } from "./words.js";

/** A state as a column. */
export const stateColumn = (title, stand, sort) => ({
  title,
  sort,
  make: () => {
    const element = mark();
    return { element, update: (line) => set(element, ...stand(line)) };
  },
});

export function portsOf(service) {
  const said = (port) =>
    `${port.published}→${port.target}${port.protocol === "tcp" ? "" : `/${port.protocol}`}${port.isHosts ? " on its node" : ""}`;
  return service.ports.map(said).join(", ");
}

const RANK = { bad: 0, warn: 1, busy: 2, good: 3, idle: 4 };

function progress() {
  const { element, update } = bar("Tasks running");
  return {
    element,
    update(service) {
      const { tone, running, wanted } = standing(service);
      show(element.firstElementChild, wanted > 0);
      update(running, wanted, wanted ? `${running} of ${wanted}` : "none", tone);
    },
  };
}

export const SERVICE_COLUMNS = () => [
  { title: "Name", sort: (service) => service.name, say: (service) => service.name },
  stateColumn(
    "State",
    (service) => Object.values(standing(service)).slice(0, 2),
    (service) => RANK[standing(service).tone],
  ),
  { title: "Tasks", kind: "wide", sort: (service) => -standing(service).wanted, make: progress },
  { title: "Image", sort: (service) => service.image, say: (service) => service.image },
  ...loadColumns(false),
  { title: "Ports", say: portsOf },
];

/** A view that is a table with a filter. */
function listed({ title, lines, texts, ...rest }) {
  const list = table({ name: title, ...rest });
  const update = () => list.update(lines().filter((line) => narrowed.wants(...texts(line))));
  const narrowed = filter(`Filter ${title.toLowerCase()}`, update);
  const element = h("div", {}, h("div", { class: "head" }, h("h1", {}, title), narrowed.element), list.element);
  return { element, update, title };
}

export const services = () =>
  listed({
    title: "Services",
    lines: () => [...swarm.services.values()],
    texts: (service) => [service.name, service.image, service.stack, standing(service).word],
    columns: SERVICE_COLUMNS(),
    address: (service) => `#/services/${service.id}`,
    empty: "No matching services. Create one with “skep service create” or “skep stack deploy”.",
  });

export function nodeState(node) {
  if (node.state !== "ready") return ["bad", node.state];
  return node.availability === "active"
    ? ["good", "ready"]
    : ["warn", node.availability === "drain" ? "drained" : "paused"];
}

export const nodes = () =>
  listed({
    title: "Nodes",
    lines: () => [...swarm.nodes.values()],
    texts: (node) => [node.name, node.role, node.state, node.address, ...Object.entries(node.labels).flat()],
    columns: [
      { title: "Name", sort: (node) => node.name, say: (node) => nodeName(node.id) },
      stateColumn("State", nodeState, (node) => RANK[nodeState(node)[0]]),
      { title: "Role", sort: (node) => node.role, say: (node) => (node.leads ? "leader" : node.role) },
      { title: "Tasks", kind: "number", sort: (node) => -tasksOf(node), say: (node) => tasksOf(node) },
      ...loadColumns(true),
      { title: "Address", sort: (node) => node.address, say: (node) => node.address },
      { title: "Version", sort: (node) => node.version, say: (node) => node.version },
    ],
    address: (node) => `#/nodes/${node.id}`,
    empty: "No matching nodes. “skep swarm join-token worker” shows how to add one.",
  });

function tasksOf(node) {
  return (swarm.ofNode.get(node.id) ?? []).filter(isAlive).length;
}

export function servicesOn(network) {
  return [...swarm.services.values()].filter(
    ({ networks }) => networks.includes(network.id) || networks.includes(network.name),
  );
}

function linksTo(find) {
  const element = h("span", { class: "links" });
  return {
    element,
    update: (line) =>
      links(
        element,
        find(line).map((service) => [service.name, `#/services/${service.id}`]),
      ),
  };
}

export const networks = () =>
  listed({
    title: "Networks",
    lines: () => [...swarm.networks.values()],
    texts: (network) => [network.name, network.driver, network.stack, ...network.subnets],
    columns: [
      { title: "Name", sort: (network) => network.name, say: (network) => network.name },
      { title: "Driver", sort: (network) => network.driver, say: (network) => network.driver || "overlay" },
      { title: "Addresses", sort: (network) => network.subnets[0] ?? "", say: (network) => network.subnets.join(", ") },
      {
        title: "Use",
        say: (network) =>
          network.trouble ||
          [
            network.ingress && "published ports",
            network.internal && "internal",
            network.attachable && "attachable",
          ]
            .filter(Boolean)
            .join(", "),
      },
      { title: "Services", kind: "wide", make: () => linksTo(servicesOn) },
    ],
    empty: "No matching networks. Create one with “skep network create --driver overlay”.",
  });

export const stacks = () =>
  listed({
    title: "Stacks",
    lines: () => {
      const found = Map.groupBy(
        [...swarm.services.values()].filter(({ stack }) => stack),
        ({ stack }) => stack,
      );
      return [...found].map(([id, services]) => ({ id, services }));
    },
    texts: (stack) => [stack.id, ...stack.services.map(({ name }) => name)],
    columns: [
      { title: "Name", sort: (stack) => stack.id, say: (stack) => stack.id },
      stateColumn("State", worst, (stack) => RANK[worst(stack)[0]]),
      {
        title: "Tasks",
        kind: "number",
        say: ({ services }) => services.flatMap(({ id }) => swarm.ofService.get(id) ?? []).filter(isRunning).length,
      },
      { title: "Services", kind: "wide", make: () => linksTo(({ services }) => services) },
    ],
    empty: "No matching stacks. Deploy one with “skep stack deploy -c compose.yaml NAME”.",
  });

/** A stack stands as that of its services that is worst off. */
function worst({ services }) {
  const stands = services.map(standing).sort((a, b) => RANK[a.tone] - RANK[b.tone]);
  return [stands[0].tone, stands[0].word];
}

/** Events, newest first. */
export function eventList(limit) {
  const list = h("ol", { class: "events" });
  const none = h("p", { class: "empty" }, "Nothing has happened in the last hour.");
  const make = (event) => {
    const [tone, name, said] = happened(event);
    const time = new Date(event.time * 1000);
    return h(
      "li",
      { class: `state ${tone}` },
      h("i"),
      h("time", { datetime: time.toISOString() }, clock(time)),
      h("span", {}, h("b", {}, name), " ", said),
    );
  };
  const update = (events) => {
    // Of several at the same moment each is one: they are told apart by themselves.
    keyed(list, events.slice(0, limit), (event) => event, make);
    show(none, !events.length);
  };
  return { element: h("div", {}, list, none), update };
}

export function events() {
  const list = eventList(300);
  const count = h("span", { class: "dim" });
  const update = (changed) => {
    if (changed && !changed.events) return;
    const found = swarm.events.filter((event) => narrowed.wants(...happened(event)));
    list.update(found);
    text(count, many(found.length, "event"));
  };
  const narrowed = filter("Filter events", () => update());
  const element = h(
    "div",
    {},
    h("div", { class: "head" }, h("h1", {}, "Events"), count, narrowed.element),
    list.element,
  );
  return { element, update, title: "Events" };
}

/** The columns of tasks: of a service or on a node, which says the rest. */
export const taskColumns = (name, place) => [
  { title: "Task", sort: name, say: name },
  stateColumn(
    "State",
    (task) => [toneOf(task), task.health === "unhealthy" ? "unhealthy" : task.state],
    (task) => RANK[toneOf(task)],
  ),
  {
    title: "For",
    kind: "number",
    sort: (task) => -task.since,
    make: () => {
      const element = h("span");
      return { element, update: (task) => since(element, task.since) };
    },
  },
  place,
  { title: "Image", sort: (task) => task.image, say: (task) => task.image },
  { title: "Error", kind: "wide", say: (task) => task.trouble || task.volumeWarning },
];
