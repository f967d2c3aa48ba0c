// One service, one node, one task.
import { buttons, availabilityOf, replaceTasks, scale, step } from "./actions.js";
import { attribute, h, show, text } from "./dom.js";
import { isAlive, nameOf, nodeName, standing, swarm, toneOf } from "./feed.js";
import { nodeState, portsOf, taskColumns } from "./lists.js";
import { logs } from "./logs.js";
import { bar, facts, mark, set, table } from "./parts.js";
import { shell } from "./shell.js";
import { ago, many, memory, processors } from "./words.js";

/** The head of such a view: the way back, its name, how it stands, and what can be done. */
function head(up, list, actions) {
  const [title, state] = [h("h1"), mark()];
  const element = h("div", { class: "head" }, h("a", { href: up, class: "up" }, list), title, state, actions?.element);
  return {
    element,
    update(name, tone, word) {
      text(title, name);
      set(state, tone, word);
    },
  };
}

/** Parts of a view of which one is shown: each has a name and an address. */
function tabs(parts, at) {
  const link = ([name, address], index) => h("a", { href: address, "aria-current": index === at && "page" }, name);
  return h("nav", { class: "tabs", "aria-label": "Parts" }, parts.map(link));
}

/** What is shown in the place of something that was removed, or never was. */
function missing(kind, list) {
  return {
    element: h("p", { class: "empty" }, `There is no such ${kind} any more. `, h("a", { href: list }, "To the list")),
    update() {},
    title: "Gone",
  };
}

export function service(id, part) {
  if (!swarm.services.has(id)) return missing("service", "#/services");
  const can = buttons([
    ["Scale", (service) => service.replicas != null && !service.autoscaled, scale],
    ["Replace tasks", () => true, replaceTasks],
    ["Promote", (service) => service.update === "canary", (service) => step(service, "promote")],
    [
      "Roll back",
      (service) => service.hasPrevious && !service.update.startsWith("rollback_started"),
      (service) => step(service, "roll_back"),
    ],
  ]);
  const top = head("#/services", "Services", can);
  const known = facts();
  const updated = bar("Tasks updated");
  const update = h("section", { class: "update" }, updated.element, h("p"));
  const former = h("input", { type: "checkbox", on: { change: () => refresh() } });
  const place = {
    title: "Node",
    sort: (task) => nodeName(task.node),
    say: (task) => (task.node ? nodeName(task.node) : "–"),
  };
  const list = table({
    name: "Tasks",
    columns: taskColumns(nameOf, place),
    address: (task) => `#/tasks/${task.id}`,
    empty: "No task. A service that is scaled to 0 has none.",
  });
  const isLogs = part === "logs";
  const output = isLogs && logs(id, true);
  const parts = tabs(
    [
      ["Tasks", `#/services/${id}`],
      ["Logs", `#/services/${id}/logs`],
    ],
    isLogs ? 1 : 0,
  );
  const choice = h("label", { class: "choice" }, former, " Former tasks");
  const below = isLogs ? output.element : [choice, list.element];
  const element = h("div", { class: isLogs && "fills" }, top.element, update, known.element, parts, below);

  const refresh = () => {
    const service = swarm.services.get(id);
    if (!service) return top.update(top.name, "idle", "removed");
    top.name = service.name;
    const stands = standing(service);
    const load = swarm.loads.get(id);
    top.update(service.name, stands.tone, stands.word);
    can.update(service);
    // What became of the last one stays to be read.
    show(update, Boolean(service.update) && service.update !== "completed" && service.update !== "rollback_completed");
    updated.update(
      stands.updated,
      stands.wanted,
      `${stands.updated} of ${many(stands.wanted, "task")} as ${service.update.startsWith("rollback") ? "before" : "asked"}`,
      stands.tone,
    );
    text(update.lastElementChild, service.updateMessage);
    known.update([
      ["Problem", stands.reason !== service.updateMessage && stands.reason],
      [
        "Tasks",
        `${stands.running} of ${stands.wanted} running${service.autoscaled ? ", autoscaled" : ""}`,
      ],
      ["Image", service.image],
      ["Mode", service.mode],
      ["CPU", load && processors(load.cpu)],
      ["Memory", load && memory(load.memoryMib)],
      ["Ports", portsOf(service)],
      ["Networks", service.networks.map((id) => swarm.networks.get(id)?.name ?? id).join(", ")],
      ["Stack", service.stack],
    ]);
    const tasks = swarm.ofService.get(id) ?? [];
    if (!isLogs) list.update(former.checked ? tasks : current(tasks));
  };
  return { element, update: refresh, title: swarm.services.get(id).name, close: output?.close, up: "#/services" };
}

/** Tasks that have not ended, and in each place without one that which ended last. */
function current(tasks) {
  const place = (task) => task.slot || task.node;
  const alive = tasks.filter(isAlive);
  const taken = new Set(alive.map(place));
  const last = new Map();
  for (const task of tasks) {
    if (!taken.has(place(task)) && !(last.get(place(task))?.since > task.since)) last.set(place(task), task);
  }
  return [...alive, ...last.values()];
}

export function node(id) {
  if (!swarm.nodes.has(id)) return missing("node", "#/nodes");
  const can = buttons([
    ["Drain", (node) => node.availability !== "drain", (node) => availabilityOf(node, "drain")],
    ["Pause", (node) => node.availability === "active", (node) => availabilityOf(node, "pause")],
    ["Activate", (node) => node.availability !== "active", (node) => availabilityOf(node, "active")],
  ]);
  const top = head("#/nodes", "Nodes", can);
  const known = facts();
  const [cpu, used] = [bar("CPU"), bar("Memory")];
  const place = {
    title: "Service",
    sort: (task) => swarm.services.get(task.service)?.name ?? "",
    say: (task) => swarm.services.get(task.service)?.name ?? "removed",
  };
  const list = table({
    name: "Tasks",
    columns: taskColumns(nameOf, place),
    address: (task) => `#/tasks/${task.id}`,
    empty: "No task runs here.",
  });
  const loads = h(
    "div",
    { class: "row loads" },
    h("span", {}, "CPU", cpu.element),
    h("span", {}, "Memory", used.element),
  );
  const element = h("div", {}, top.element, loads, known.element, h("h2", {}, "Tasks"), list.element);
  const update = () => {
    const node = swarm.nodes.get(id);
    if (!node) return top.update(top.name, "idle", "removed");
    top.name = nodeName(id);
    top.update(top.name, ...nodeState(node));
    can.update(node);
    const load = swarm.loads.get(id) ?? { cpu: 0, memoryMib: 0 };
    const [cpus, memories] = [node.nanoCpus / 1e7, node.memoryBytes / 2 ** 20];
    cpu.update(load.cpu, cpus, `${processors(load.cpu)} of ${Math.round(cpus / 100)}`);
    used.update(load.memoryMib, memories, `${memory(load.memoryMib)} of ${memory(memories)}`);
    known.update([
      ["Problem", node.trouble],
      ["Role", node.leads ? "manager, leads" : node.role],
      ["Address", node.address],
      ["Version", node.version],
      [
        "Labels",
        Object.entries(node.labels)
          .map(([name, value]) => `${name}=${value}`)
          .join(", "),
      ],
    ]);
    list.update((swarm.ofNode.get(id) ?? []).filter(isAlive));
  };
  return { element, update, title: nodeName(id), up: "#/nodes" };
}

export function task(id, part) {
  const first = swarm.tasks.get(id);
  if (!first) return missing("task", "#/services");
  const up = `#/services/${first.service}`;
  const top = head(up, swarm.services.get(first.service)?.name ?? "Services");
  const known = facts();
  const isShell = part === "shell";
  const inside = isShell ? shell(id) : logs(id, false);
  const parts = [["Logs", `#/tasks/${id}`]];
  if (swarm.about.mayChange) parts.push(["Shell", `#/tasks/${id}/shell`]);
  const element = h(
    "div",
    { class: "fills" },
    top.element,
    known.element,
    tabs(parts, isShell ? 1 : 0),
    inside.element,
  );
  const update = () => {
    const task = swarm.tasks.get(id);
    if (!task) return top.update(top.name, "idle", "forgotten");
    top.name = nameOf(task);
    top.update(top.name, toneOf(task), task.health === "unhealthy" ? "unhealthy" : task.state);
    known.update([
      ["Problem", task.trouble],
      ["Node", task.node ? [[nodeName(task.node), `#/nodes/${task.node}`]] : ""],
      ["Image", task.image],
      ["Since", ago(task.since)],
      ["Id", id],
    ]);
  };
  attribute(element, "data-task", id);
  return { element, update, title: nameOf(first), close: inside.close, up };
}
