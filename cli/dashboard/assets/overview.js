// The first page: totals, problems, the tasks on each node, and recent events.
import { attribute, h, keyed, show, svg, text } from "./dom.js";
import { eventList } from "./events.js";
import {
  RECENT_LOADS_MAX,
  isAlive,
  isJob,
  loadOf,
  nodeName,
  roleOf,
  swarm,
  taskName,
  tasksOn,
  totalLoad,
} from "./feed.js";
import { SERVICES } from "./lists.js";
import { badge, bar } from "./parts.js";
import { allProblems } from "./problems.js";
import { countsOf, nodeState, serviceState, status, taskState } from "./status.js";
import { compare, table } from "./table.js";
import { many, memory, number, processors } from "./words.js";

const EVENTS = 12;

/** @returns {View} */
export function overview() {
  const stats = {
    tasks: stat("Tasks running", "#/services"),
    services: stat("Services with problems", "#/services"),
    nodes: stat("Nodes ready", "#/nodes"),
    cpu: stat("CPU", "#/nodes"),
    memory: stat("Memory", "#/nodes"),
  };
  const [problems, events] = [allProblems(), eventList("1", () => true, EVENTS)];
  const changing = table({ ...SERVICES, columns: SERVICES.columns.slice(0, 4) });
  const inProgress = h("section", {}, h("h2", {}, "In progress"), changing.element);
  const hint = h(
    "div",
    { class: "empty" },
    "No services yet. Create one on a manager:",
    h("code", {}, "skep service create --name web -p 80:80 nginx"),
  );
  const cards = keyed(h("ul", { class: "nodes" }), nodeCard, (node) => node.id);
  /** @type {Widget<State[]>} */
  const legend = keyed(h("span", { class: "row" }), badge, (_, index) => index);
  const element = h(
    "div",
    { class: "overview" },
    h("h1", { class: "unseen" }, "Overview"),
    h("section", { class: "stats", "aria-label": "Summary" }, ...Object.values(stats).map((stat) => stat.element)),
    h(
      "div",
      {},
      problems.element,
      inProgress,
      h("section", {}, h("h2", {}, "Tasks by node", legend.element), cards.element),
      hint,
    ),
    h("section", {}, h("h2", {}, "Recent events", h("a", { href: "#/events" }, "All events")), events.element),
  );

  const updateCounts = () => {
    const services = [...swarm.services.values()];
    // A job that has completed lacks no task.
    const counts = services.filter((service) => !isJob(service)).map(countsOf);
    const sum = (/** @type {"running" | "desired"} */ key) => counts.reduce((sum, count) => sum + count[key], 0);
    const affected = status.report?.problems.map(({ serviceId }) => serviceId).filter(Boolean);
    const ready = [...swarm.nodes.values()].filter((node) => node.state === "ready");
    const total = (/** @type {"running" | "desired"} */ key) => (status.report?.counts ? number(sum(key)) : "?");
    stats.tasks.update(total("running"), total("desired"));
    stats.services.update(status.report?.hasLeader ? number(new Set(affected).size) : "?", number(services.length));
    stats.nodes.update(number(ready.length), number(swarm.nodes.size));
    const busy = services.filter((service) => serviceState(service)[0] === "busy");
    changing.update(busy);
    show(inProgress, busy.length > 0);
    show(hint, !services.length);
    const states = Map.groupBy([...swarm.tasks.values()].filter(isAlive).map(taskState), ([, label]) => label);
    const groups = [...states.values()].sort((a, b) => b.length - a.length);
    legend.update(groups.map(({ 0: [tone, label], length }) => [tone, `${number(length)} ${label}`]));
  };
  /** @param {Delta} [delta] */
  const update = (delta) => {
    const load = totalLoad();
    stats.cpu.update(processors(load.cpu), number(Math.round(load.cpuCapacity / 100)));
    stats.cpu.plot("cpu", load.cpuCapacity);
    stats.memory.update(memory(load.memory), memory(load.memoryCapacity));
    stats.memory.plot("memory", load.memoryCapacity);
    cards.update([...swarm.nodes.values()].sort((a, b) => compare(a.name, b.name)));
    if (!delta) problems.update();
    // Most deltas only have loads.
    if (!delta || delta.nodes || delta.services || delta.tasks || delta.gone) updateCounts();
  };
  return { element, update, close: events.close, title: "Overview" };
}

/** A figure of the summary, optionally with a sparkline. @param {string} name @param {string} href */
function stat(name, href) {
  const [value, total, path] = [h("b"), h("span"), svg("path")];
  const sparkline = svg(
    "svg",
    { viewBox: `0 0 ${RECENT_LOADS_MAX} 24`, preserveAspectRatio: "none", "aria-hidden": "true" },
    path,
  );
  return {
    element: h("a", { href }, h("span", {}, name), h("span", { class: "value" }, value, " ", total), sparkline),
    /** @param {string} part @param {string} whole */
    update(part, whole) {
      text(value, part);
      text(total, `of ${whole}`);
    },
    /** @param {"cpu" | "memory"} key @param {number} capacity */
    plot(key, capacity) {
      const values = swarm.recentLoads.map((load) => load[key]);
      const top = Math.max(capacity / 50, ...values) * 1.2 || 1;
      const left = RECENT_LOADS_MAX - values.length + 1;
      const points = values.map((value, index) => `${left + index} ${(24 - (24 * value) / top).toFixed(1)}`);
      attribute(path, "d", points.length > 1 && `M${points.join("L")}V24H${left}Z`);
    },
  };
}

/** @param {Task} task @returns {Widget<Task>} */
function taskSquare(task) {
  const element = h("i");
  element.addEventListener("pointerover", () => (element.title = `${taskName(task)} ${taskState(task)[1]}`));
  element.addEventListener("click", (event) => {
    event.preventDefault();
    location.hash = `#/tasks/${task.id}`;
  });
  return {
    element,
    update(current) {
      task = current;
      attribute(element, "class", taskState(task)[0]);
    },
  };
}

/** @param {SwarmNode} node @returns {Widget<SwarmNode>} */
function nodeCard({ id }) {
  const href = `#/nodes/${id}`;
  const [name, state, count] = [h("a", { href }), badge(), h("span", { class: "dim" })];
  const [cpuBar, memoryBar] = [bar("CPU"), bar("Memory")];
  const loads = h("div", { class: "row" }, cpuBar.element, memoryBar.element);
  const squares = keyed(h("a", { class: "squares", href }), taskSquare, (task) => task.id);
  /** What the squares were drawn from. @type {unknown[]} */
  let drawn = [];
  return {
    element: h("li", {}, h("h3", {}, name, state.element, count), loads, squares.element),
    update(node) {
      const [load, [tone, label]] = [loadOf(id), nodeState(node)];
      state.update([tone, tone === "good" ? roleOf(node) : label]);
      cpuBar.update(load.cpu, node.nanoCpus / 1e7, `${processors(load.cpu)} CPU`);
      memoryBar.update(load.memoryMib, node.memoryBytes / 2 ** 20, memory(load.memoryMib));
      if (drawn[0] === node && drawn[1] === swarm.tasksByNode) return;
      drawn = [node, swarm.tasksByNode];
      const tasks = tasksOn(id);
      text(name, nodeName(id));
      text(count, many(tasks.length, "task"));
      show(loads, node.state === "ready");
      attribute(squares.element, "aria-label", `${many(tasks.length, "task")} on ${nodeName(id)}`);
      squares.update(tasks);
    },
  };
}
