// The page's copy of the swarm's objects: a snapshot, followed by deltas.
import { withToken } from "./http.js";

/** A hidden page disconnects after this many milliseconds. */
const HIDDEN_TIMEOUT = 10_000;
export const RECENT_LOADS_MAX = 90;
const EVENTS_MAX = 300;

const ENDED = new Set(["complete", "shutdown", "failed", "rejected", "remove", "orphaned", "missed"]);
const KINDS = /** @type {const} */ (["nodes", "services", "tasks", "networks", "operations", "loads"]);

export const swarm = {
  about: { manager: "", version: "", mayChange: false },
  /** @type {Map<string, SwarmNode>} */ nodes: new Map(),
  /** @type {Map<string, Service>} */ services: new Map(),
  /** @type {Map<string, Task>} */ tasks: new Map(),
  /** @type {Map<string, Network>} */ networks: new Map(),
  /** @type {Map<string, Operation>} */ operations: new Map(),
  /** @type {Map<string, Load>} */ loads: new Map(),
  /** @type {Map<string, Task[]>} */ tasksByService: new Map(),
  /** @type {Map<string, Task[]>} */ tasksByNode: new Map(),
  /** Newest first. @type {SwarmEvent[]} */
  events: [],
  /** The whole swarm's load, oldest first. @type {{cpu: number, memory: number}[]} */
  recentLoads: [],
  isLoaded: false,
  /** Why the copy is out of date; "" if it is current. */
  error: "",
};

/** @param {(delta?: Delta) => void} onChange */
export function followSwarm(onChange) {
  /** @type {EventSource | undefined} */
  let source;
  let timer = 0;
  /** @param {string} message */
  const fail = (message) => {
    swarm.error = message;
    onChange();
  };
  const connect = () => {
    source = new EventSource(withToken("/feed"));
    source.addEventListener("all", ({ data }) => {
      for (const kind of KINDS) swarm[kind].clear();
      swarm.events = [];
      apply(JSON.parse(data));
      swarm.isLoaded = true;
      onChange();
    });
    source.addEventListener("news", ({ data }) => onChange(apply(JSON.parse(data))));
    source.addEventListener("trouble", ({ data }) => fail(JSON.parse(data).message));
    source.addEventListener("error", () => {
      // The browser reconnects by itself, unless it was refused.
      if (source?.readyState !== EventSource.CLOSED) fail("the dashboard does not respond");
      else fail("open the full URL that “skep dashboard” printed. The token changes at each start");
    });
  };
  const disconnect = () => {
    source?.close();
    source = undefined;
    fail("reconnecting");
  };
  document.addEventListener("visibilitychange", () => {
    clearTimeout(timer);
    if (document.hidden) timer = setTimeout(disconnect, HIDDEN_TIMEOUT);
    else if (!source) connect();
  });
  connect();
}

/** @param {Delta} delta */
function apply(delta) {
  swarm.error = "";
  if (delta.about) swarm.about = delta.about;
  for (const kind of KINDS) {
    /** @type {Map<string, {id: string}>} */
    const rows = swarm[kind];
    for (const row of delta[kind] ?? []) rows.set(row.id, row);
    for (const id of delta.gone ?? []) rows.delete(id);
  }
  if (delta.events) swarm.events = [...delta.events.reverse(), ...swarm.events].slice(0, EVENTS_MAX);
  if (delta.tasks || delta.gone || delta.about) {
    swarm.tasksByService = Map.groupBy(swarm.tasks.values(), (task) => task.service);
    swarm.tasksByNode = Map.groupBy(swarm.tasks.values(), (task) => task.node);
  }
  if (delta.loads) swarm.recentLoads = [...swarm.recentLoads, totalLoad()].slice(-RECENT_LOADS_MAX);
  return delta;
}

/** The usage of a service's or a node's tasks. @param {string} id */
export const loadOf = (id) => swarm.loads.get(id) ?? { cpu: 0, memoryMib: 0 };

/** The usage of all tasks, and the capacity of the ready nodes. */
export function totalLoad() {
  const sum = { cpu: 0, cpuCapacity: 0, memory: 0, memoryCapacity: 0 };
  for (const node of swarm.nodes.values()) {
    sum.cpu += loadOf(node.id).cpu;
    sum.memory += loadOf(node.id).memoryMib;
    if (node.state === "ready") {
      sum.cpuCapacity += node.nanoCpus / 1e7;
      sum.memoryCapacity += node.memoryBytes / 2 ** 20;
    }
  }
  return sum;
}

/** Whether it runs or is starting. @param {Task} task */
export const isAlive = (task) => !ENDED.has(task.state);

/** @param {Task} task */
export const isRunning = (task) =>
  task.state === "running" && ["running", "complete"].includes(task.desired) && !isLost(task);

/** Its node is down, so its state is only the last one that was reported. @param {Task} task */
export const isLost = (task) => isAlive(task) && swarm.nodes.get(task.node)?.state === "down";

/** @param {string} node */
export const tasksOn = (node) => (swarm.tasksByNode.get(node) ?? []).filter(isAlive);

/** @param {string} id */
export const serviceName = (id) => swarm.services.get(id)?.name ?? "removed service";

/** @param {string} id */
export const nodeName = (id) => swarm.nodes.get(id)?.name || id.slice(0, 12);

/** `web.3`, or `web.node2` for a global service. @param {Task} task */
export const taskName = (task) => `${serviceName(task.service)}.${task.slot || nodeName(task.node)}`;

/** @param {SwarmNode} node */
export const roleOf = (node) => (node.leads ? "leader" : node.role);

export function servicesByStack() {
  const stacks = Map.groupBy(swarm.services.values(), (service) => service.stack);
  stacks.delete("");
  return stacks;
}

/** @param {Service} service */
export function countTasks(service) {
  const tasks = swarm.tasksByService.get(service.id) ?? [];
  const running = tasks.filter(isRunning);
  const alive = tasks.filter((task) => isAlive(task) && task.desired !== "shutdown" && task.desired !== "remove");
  return {
    running: running.length,
    desired: service.mode === "replicated" ? (service.replicas ?? 0) : alive.length,
    updated: running.filter((task) => task.version >= service.version).length,
  };
}
