// A service's page.
import { buttons, propose, rollBack, scale } from "./actions.js";
import { usageCharts } from "./charts.js";
import { h, prose, show } from "./dom.js";
import { isAlive, isJob, isRunning, nodeName, swarm } from "./feed.js";
import { portsOf } from "./lists.js";
import { logs, removed } from "./logs.js";
import { bar, facts, heading, stackAddress, tabs } from "./parts.js";
import { problemList } from "./problems.js";
import { routeTable } from "./routes.js";
import { serviceSpec } from "./spec.js";
import { countsOf, serviceProblems, serviceState, status } from "./status.js";
import { textColumn } from "./table.js";
import { taskTable } from "./task.js";
import { serviceVolumes } from "./volumes.js";
import { many, memory, processors } from "./words.js";


/** @type {(verb: string, action: string) => (service: Service) => void} */
const proposal = (verb, action) => (service) => propose(verb, service.name, { id: service.id, action });


/** @type {import("./actions.js").Action<Service>[]} */
const ACTIONS = [
  ["Scale", (service) => service.replicas != null && !service.autoscaled, scale],
  ["Replace tasks", (service) => !isJob(service), proposal("Replace tasks", "restart")],
  ["Run now", isJob, proposal("Run now", "restart")],
  ["Promote", (service) => service.update === "canary", proposal("Promote", "promote")],
  ["Roll back the stack", ({ stack }) => Boolean(stack), ({ stack }) => rollBack(stack)],
  [
    "Roll back",
    ({ stack, hasPrevious, update }) => !stack && hasPrevious && !update.startsWith("rollback"),
    (service) => rollBack("", service),
  ],
];

/** @param {string} name Or an ID. @param {string} [tab] @returns {View} */
export function service(name, tab) {
  const initial = swarm.services.get(name) ?? [...swarm.services.values()].find((service) => service.name === name);
  const up = "#/services";
  if (!initial) return removed("service", name, ["Services", up]);
  const { id } = initial;
  const actions = buttons(ACTIONS);
  const head = heading(["Services", up], initial.name, actions.element);
  const [problems, progress, details] = [problemList(() => serviceProblems(id)), updateProgress(), facts()];
  const panel = tabs(`${up}/${id}`, tab, {
    Tasks: () => serviceTasks(id),
    Logs: () => logs("service", id),
    Usage: () => usageCharts(`/services/${id}/usage`, "The sum of all tasks"),
    Spec: () => serviceSpec(id),
    Routes: () => routeTable((route) => route.ServiceID === id, "This service has no routes."),
    Volumes: () => serviceVolumes(initial),
  });
  const update = () => {
    const [service, load] = [swarm.services.get(id), swarm.loads.get(id)];
    problems.update();
    panel.update?.();
    if (!service) return head.update(["idle", "removed"]);
    head.update(serviceState(service));
    actions.update(service);
    progress.update(service);
    details.update([
      ["Tasks", countsOf(service).text],
      ["Image", service.image],
      ["Mode", service.mode],
      ["CPU", load && processors(load.cpu)],
      ["Memory", load && memory(load.memoryMib)],
      ["Ports", portsOf(service)],
      ["Networks", service.networks.map((id) => swarm.networks.get(id)?.name ?? id).join(", ")],
      ["Stack", service.stack, stackAddress(service.stack)],
      ["Status", serviceProblems(id).length ? "" : status.report?.services[id]?.detail],
    ]);
  };
  const element = h("div", {}, head.element, problems.element, progress.element, details.element, panel.elements);
  return { element, update, close: panel.close, title: initial.name, up };
}

/** The progress of an unfinished update or rollback. @returns {Widget<Service>} */
function updateProgress() {
  const [progress, message] = [bar("Tasks updated"), h("p")];
  const element = h("section", { class: "card update" }, progress.element, message);
  return {
    element,
    update(service) {
      const running = (swarm.tasksByService.get(service.id) ?? []).filter(isRunning);
      const [updated, { desired }] = [running.filter((it) => it.version >= service.version).length, countsOf(service)];
      const verb = service.update.startsWith("rollback") ? "rolled back" : "updated";
      show(element, !["", "completed", "rollback_completed"].includes(service.update));
      progress.update(updated, desired, `${updated} of ${many(desired, "task")} ${verb}`, serviceState(service)[0]);
      prose(message, service.updateMessage);
    },
  };
}

/** @param {string} id @returns {Panel} */
function serviceTasks(id) {
  const list = taskTable(textColumn("Node", (task) => nodeName(task.node) || "–"));
  const update = () => {
    const tasks = swarm.tasksByService.get(id) ?? [];
    list.update(history.checked ? tasks : currentTasks(tasks));
  };
  const history = h("input", { type: "checkbox", on: { change: update } });
  return {
    element: h("div", {}, h("label", { class: "choice" }, history, " Show task history"), list.element),
    update,
  };
}

/** The live tasks, and the latest one of each slot that has none. @param {Task[]} tasks */
function currentTasks(tasks) {
  const slots = [...Map.groupBy(tasks, (task) => task.slot || task.node).values()];
  return slots.flatMap((slot) =>
    slot.some(isAlive) ? slot.filter(isAlive) : slot.sort((a, b) => b.since - a.since)[0],
  );
}
