// The page's one connection: its copy of the swarm's objects, as a snapshot followed by deltas, and the log that it shows.
import { shareToken, withToken } from "./http.js";

/** A hidden page disconnects after this many milliseconds. */
const HIDDEN_TIMEOUT = 10_000;
export const RECENT_LOADS_MAX = 90;
const RECONNECT_DELAY = 2000;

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
  /** The whole swarm's load, oldest first. @type {{cpu: number, memory: number}[]} */
  recentLoads: [],
  isLoaded: false,
  /** Why the copy is out of date; "" if it is current. */
  error: "",
};

/** @type {WebSocket | undefined} */
let socket;
/** @type {{request: () => object | undefined, onBatch: (batch: LogBatch) => void} | undefined} */
let log;
let logSerial = 0;

function sendLogRequest() {
  logSerial += 1;
  const request = socket?.readyState === WebSocket.OPEN && (log?.request() ?? null);
  if (request !== false) socket?.send(JSON.stringify(request && { ...request, serial: logSerial }));
}

/**
 * Replaces the page's log. `request` is called again at each restart and for each new connection.
 * @param {() => object | undefined} request
 * @param {(batch: LogBatch) => void} onBatch
 */
export function readLog(request, onBatch) {
  log = { request, onBatch };
  sendLogRequest();
  const stop = () => {
    log = undefined;
    sendLogRequest();
  };
  return { restart: sendLogRequest, stop };
}

/** @param {(delta?: Delta) => void} onChange */
export function followSwarm(onChange) {
  let timer = 0;
  /** @param {string} message */
  const fail = (message) => {
    swarm.error = message;
    onChange();
  };
  /** @param {MessageEvent<string>} event */
  const receive = (event) => {
    const { kind, data } = JSON.parse(event.data);
    if (kind === "trouble") fail(data);
    else if (kind === "news") onChange(apply(data));
    else if (kind === "log" && data.serial === logSerial) log?.onBatch(data);
    else if (kind === "all") {
      for (const kind of KINDS) swarm[kind].clear();
      apply(data);
      swarm.isLoaded = true;
      onChange();
    }
  };
  const connect = () => {
    if (socket) return;
    socket = new WebSocket(`${location.origin.replace(/^http/, "ws")}${withToken("/feed")}`);
    socket.addEventListener("message", receive);
    socket.addEventListener("open", () => {
      shareToken();
      sendLogRequest();
    });
    socket.addEventListener("close", () => {
      socket = undefined;
      fail(document.hidden ? "reconnecting" : "the dashboard does not respond");
      setTimeout(() => document.hidden || connect(), RECONNECT_DELAY);
    });
  };
  document.addEventListener("visibilitychange", () => {
    clearTimeout(timer);
    if (document.hidden) timer = setTimeout(() => socket?.close(), HIDDEN_TIMEOUT);
    else connect();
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

/** @param {Service} service */
export const isJob = ({ mode }) => mode === "cron" || mode.endsWith("job");

/** @param {SwarmNode} node */
export const roleOf = (node) => (node.leads ? "leader" : node.role);

export function servicesByStack() {
  const stacks = Map.groupBy(swarm.services.values(), (service) => service.stack);
  stacks.delete("");
  return stacks;
}

