// A node's page.
import { buttons, propose } from "./actions.js";
import { usageCharts } from "./charts.js";
import { h } from "./dom.js";
import { nodeName, serviceName, swarm, tasksOn } from "./feed.js";
import { facts, heading, notFound } from "./parts.js";
import { problemList } from "./problems.js";
import { nodeProblems, nodeState, status } from "./status.js";
import { barColumn, table, textColumn } from "./table.js";
import { taskTable } from "./task.js";
import { memory, number, processors, size } from "./words.js";

/** @type {import("./actions.js").Action<SwarmNode>[]} */
const ACTIONS = [
  ["Drain", (node) => node.availability !== "drain", ({ id, name }) => propose("Drain", name, { id, action: "drain" })],
  [
    "Drain and move volumes",
    (node) => node.availability === "drain" && tasksOn(node.id).length > 0,
    ({ id, name }) => propose("Drain and move volumes", name, { id, action: "drain", withVolumes: true }),
  ],
  ["Pause", (node) => node.availability === "active", ({ id, name }) => propose("Pause", name, { id, action: "pause" })],
  ["Activate", (node) => node.availability !== "active", ({ id, name }) => propose("Activate", name, { id, action: "activate" })],
];

/**
 * @param {number} used
 * @param {number} available
 * @param {(value: number) => string} format
 * @returns {[number, number, string]}
 */
function share(used, available, format) {
  const total = used + available;
  return [used, total, total ? `${Math.floor((100 * used) / total)}% of ${format(total)}` : "–"];
}

/** @type {TableOptions<Disk>} */
const DISKS = {
  name: "Disks",
  columns: [
    textColumn("Path", (disk) => disk.path, "wide"),
    barColumn("Space used", (disk) => share(disk.usedBytes, disk.availableBytes, size)),
    { title: "Available", kind: "wide", text: (disk) => disk.error || size(disk.availableBytes) },
    barColumn("Inodes used", (disk) => share(disk.usedInodes, disk.availableInodes, number)),
  ],
  empty: "There is no current report of this node's disks.",
};

/** @param {string} id @returns {View} */
export function node(id) {
  const [title, up] = [nodeName(id), "#/nodes"];
  if (!swarm.nodes.has(id)) return notFound("node", up);
  const actions = buttons(ACTIONS);
  const head = heading(["Nodes", up], title, actions.element);
  const [problems, details, disks] = [problemList(() => nodeProblems(id)), facts(), table(DISKS)];
  const charts = usageCharts(`/nodes/${id}/usage`, "The whole machine");
  const tasks = taskTable(textColumn("Service", (task) => serviceName(task.service)));
  const element = h(
    "div",
    { class: "sections" },
    head.element,
    problems.element,
    details.element,
    charts.element,
    h("section", {}, h("h2", {}, "Disks"), disks.element),
    h("section", {}, h("h2", {}, "Tasks"), tasks.element),
  );
  const update = () => {
    const [node, load] = [swarm.nodes.get(id), swarm.loads.get(id)];
    problems.update();
    disks.update(status.report?.disks[id] ?? []);
    tasks.update(tasksOn(id));
    if (!node) return head.update(["idle", "removed"]);
    head.update(nodeState(node));
    actions.update(node);
    const labels = Object.entries(node.labels).map((label) => label.join("="));
    details.update([
      ["Role", node.leads ? "manager (leader)" : node.role],
      ["CPU used by tasks", `${load ? processors(load.cpu) : "–"} of ${Math.round(node.nanoCpus / 1e9)}`],
      ["Memory used by tasks", `${load ? memory(load.memoryMib) : "–"} of ${size(node.memoryBytes)}`],
      ["Address", node.address],
      ["Version", node.version],
      ["Labels", labels.join(", ")],
      ["Message", node.trouble],
    ]);
  };
  return { element, update, close: charts.close, title, up };
}
