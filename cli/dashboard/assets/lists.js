// The lists of services, nodes, networks and stacks.
import { parameter } from "./address.js";
import { attribute, h, show, text } from "./dom.js";
import { loadOf, nodeName, roleOf, servicesByStack, swarm, tasksOn } from "./feed.js";
import { filter, links, stackAddress } from "./parts.js";
import { countsOf, nodeState, serviceState, stackState } from "./status.js";
import { barColumn, numberColumn, stateColumn, table, textColumn } from "./table.js";
import { memory, processors } from "./words.js";

/** @param {Service} service */
export function portsOf(service) {
  const ports = service.ports.map(
    ({ published, target, protocol, isHosts }) =>
      `${published}→${target}${protocol === "tcp" ? "" : `/${protocol}`}${isHosts ? " (host mode)" : ""}`,
  );
  return ports.join(", ");
}

/**
 * A page that is a table with a filter, which searches each row's `texts`.
 * @template {object} T
 * @param {TableOptions<T>} options
 * @param {() => Iterable<T>} rows
 * @param {(row: T) => string[]} texts
 * @param {string} [base] The address below which a removed object has its logs.
 * @returns {View}
 */
function listPage(options, rows, texts, base) {
  const [title, list, link] = [options.name, table(options), h("a", { class: "removed" })];
  const update = () => {
    const [found, name] = [[...rows()].filter((row) => search.matches(...texts(row))), parameter("filter").trim()];
    list.update(found);
    show(link, Boolean(base && name));
    text(link, `If ${name} was removed, open its logs`);
    attribute(link, "href", `${base}/${encodeURIComponent(name)}/logs`);
  };
  const search = filter(`Filter ${title.toLowerCase()}`, update);
  const element = h("div", {}, h("div", { class: "head" }, h("h1", {}, title), search.element), list.element, link);
  return { element, update, title };
}

/** @type {<T>(services: (row: T) => Service[]) => Column<T>} */
const servicesColumn = (services) => ({
  title: "Services",
  kind: "wide",
  widget() {
    const { element, update } = links();
    return { element, update: (row) => update(services(row).map(({ id, name }) => [name, `#/services/${id}`])) };
  },
});

/** @type {TableOptions<Service>} */
export const SERVICES = {
  name: "Services",
  columns: [
    textColumn("Name", (service) => service.name),
    stateColumn(serviceState),
    barColumn("Tasks", (service) => {
      const { running, desired, text } = countsOf(service);
      return [running, desired, text, serviceState(service)[0]];
    }),
    textColumn("Image", (service) => service.image),
    numberColumn("CPU", ({ id }) => loadOf(id).cpu, processors),
    numberColumn("Memory", ({ id }) => loadOf(id).memoryMib, memory),
    { title: "Ports", text: portsOf },
  ],
  address: (service) => `#/services/${service.id}`,
  empty: "No matching services. Create one with “skep service create” or “skep stack deploy”.",
};

export const services = () =>
  listPage(
    SERVICES,
    () => swarm.services.values(),
    (service) => [service.name, service.image, service.stack, serviceState(service)[1]],
    "#/services",
  );

/** @type {TableOptions<SwarmNode>} */
const NODES = {
  name: "Nodes",
  columns: [
    textColumn("Name", (node) => nodeName(node.id)),
    stateColumn(nodeState),
    textColumn("Role", roleOf),
    numberColumn("Tasks", (node) => tasksOn(node.id).length),
    barColumn("Tasks' CPU", ({ id, nanoCpus }) => [loadOf(id).cpu, nanoCpus / 1e7, processors(loadOf(id).cpu)]),
    barColumn("Tasks' memory", ({ id, memoryBytes }) => [
      loadOf(id).memoryMib,
      memoryBytes / 2 ** 20,
      memory(loadOf(id).memoryMib),
    ]),
    textColumn("Address", (node) => node.address),
    textColumn("Version", (node) => node.version),
  ],
  address: (node) => `#/nodes/${node.id}`,
  empty: "No matching nodes. “skep swarm join-token worker” shows how to add one.",
};

export const nodes = () =>
  listPage(
    NODES,
    () => swarm.nodes.values(),
    (node) => [node.name, node.role, nodeState(node)[1], node.address, ...Object.entries(node.labels).flat()],
  );

/** @type {TableOptions<Network>} */
const NETWORKS = {
  name: "Networks",
  columns: [
    textColumn("Name", (network) => network.name),
    textColumn("Driver", (network) => network.driver || "overlay"),
    textColumn("Subnets", (network) => network.trouble || network.subnets.join(", "), "wide"),
    textColumn("Options", ({ ingress, internal, attachable }) =>
      [ingress && "ingress", internal && "internal", attachable && "attachable"].filter(Boolean).join(", "),
    ),
    servicesColumn(({ id, name }) =>
      [...swarm.services.values()].filter(({ networks }) => networks.includes(id) || networks.includes(name)),
    ),
  ],
  empty: "No matching networks. Create one with “skep network create --driver overlay”.",
};

export const networks = () =>
  listPage(
    NETWORKS,
    () => swarm.networks.values(),
    (network) => [network.name, network.driver, network.stack, ...network.subnets],
  );

/** @type {TableOptions<{id: string, services: Service[]}>} */
const STACKS = {
  name: "Stacks",
  columns: [
    textColumn("Name", (stack) => stack.id),
    stateColumn((stack) => stackState(stack.id, stack.services)),
    numberColumn("Tasks", (stack) => stack.services.reduce((sum, service) => sum + countsOf(service).running, 0)),
    servicesColumn((stack) => stack.services),
  ],
  address: (stack) => stackAddress(stack.id),
  empty: "No matching stacks. Deploy one with “skep stack deploy -c compose.yaml NAME”.",
};

export const stacks = () =>
  listPage(
    STACKS,
    () => [...servicesByStack()].map(([id, services]) => ({ id, services })),
    (stack) => [stack.id, ...stack.services.map(({ name }) => name)],
    "#/stacks",
  );
