// The swarm as this page knows it: told whole once, then by what differs.

/** How long a page that nobody sees is still told of everything. */
const UNSEEN = 10_000;
/** Moments of load that are drawn. */
const PAST = 90;
const EVENTS_MAX = 300;

const ENDED = new Set(["complete", "shutdown", "failed", "rejected", "remove", "orphaned", "missed"]);

export const swarm = {
  about: {},
  nodes: new Map(),
  services: new Map(),
  tasks: new Map(),
  networks: new Map(),
  operations: new Map(),
  loads: new Map(),
  /** Newest first. */
  events: [],
  /** By service and by node: their tasks. */
  ofService: new Map(),
  ofNode: new Map(),
  /** The load of the whole swarm, oldest first. */
  past: [],
  isKnown: false,
  /** Why nothing new is known; "" where it is. */
  trouble: "",
};

const KINDS = ["nodes", "services", "tasks", "networks", "operations", "loads"];

// The token goes out of the address, and stays with this page: cookies are sent to other ports of this host, too.
const shown = new URLSearchParams(location.search).get("token");
if (shown) {
  localStorage.setItem("token", shown);
  history.replaceState(undefined, "", `/${location.hash}`);
}

/** An address of the dashboard, with the token that it asks for. */
export function asKnown(address) {
  const token = localStorage.getItem("token");
  return token ? `${address}${address.includes("?") ? "&" : "?"}token=${encodeURIComponent(token)}` : address;
}

/** Requests JSON every `interval` milliseconds while the page is visible. Returns the function that stops it. */
export function poll(address, interval, received, failed) {
  const closing = new AbortController();
  let timer;
  const refresh = async () => {
    if (!document.hidden) {
      try {
        const response = await fetch(asKnown(address), { signal: closing.signal });
        if (!response.ok) throw new Error((await response.json().catch(() => ({}))).message ?? `HTTP ${response.status}`);
        received(await response.json());
      } catch (error) {
        failed(error);
      }
    }
    if (!closing.signal.aborted) timer = setTimeout(refresh, document.hidden ? 1000 : interval);
  };
  refresh();
  return () => {
    closing.abort();
    clearTimeout(timer);
  };
}

let source;
let hiding;

/** Follows the swarm; `changed` hears what is new, or nothing where the link to it is. */
export function follow(changed) {
  const open = () => {
    source?.close();
    source = new EventSource(asKnown("/feed"));
    source.addEventListener("all", ({ data }) => {
      for (const kind of KINDS) swarm[kind].clear();
      swarm.events = [];
      take(JSON.parse(data));
      swarm.isKnown = true;
      changed(undefined);
    });
    source.addEventListener("news", ({ data }) => changed(take(JSON.parse(data))));
    source.addEventListener("trouble", ({ data }) => {
      swarm.trouble = JSON.parse(data).message;
      changed(undefined);
    });
    source.addEventListener("error", () => {
      // A browser asks again by itself, unless it was refused.
      const isRefused = source.readyState === EventSource.CLOSED;
      swarm.trouble = isRefused
        ? "Open the full URL that “skep dashboard” printed. The token changes at each start."
        : "The dashboard does not answer.";
      changed(undefined);
    });
  };
  document.addEventListener("visibilitychange", () => {
    clearTimeout(hiding);
    if (!document.hidden && !source) return open();
    if (document.hidden) {
      hiding = setTimeout(() => {
        source?.close();
        source = undefined;
      }, UNSEEN);
    }
  });
  open();
}

function take(news) {
  swarm.trouble = "";
  if (news.about) swarm.about = news.about;
  for (const kind of KINDS) {
    for (const line of news[kind] ?? []) swarm[kind].set(line.id, line);
  }
  for (const id of news.gone ?? []) {
    for (const kind of KINDS) swarm[kind].delete(id);
  }
  if (news.events) swarm.events = [...news.events.reverse(), ...swarm.events].slice(0, EVENTS_MAX);
  if (news.tasks || news.gone || news.about) index();
  if (news.loads) note();
  return news;
}

function index() {
  swarm.ofService.clear();
  swarm.ofNode.clear();
  const put = (table, id, task) => (table.has(id) ? table.get(id).push(task) : table.set(id, [task]));
  for (const task of swarm.tasks.values()) {
    put(swarm.ofService, task.service, task);
    if (task.node) put(swarm.ofNode, task.node, task);
  }
}

function note() {
  const sum = total();
  swarm.past.push(sum);
  if (swarm.past.length > PAST) swarm.past.shift();
}

/** What all nodes have, and what of it tasks use. */
export function total() {
  const sum = { cpu: 0, cpus: 0, memory: 0, memories: 0 };
  for (const node of swarm.nodes.values()) {
    const load = swarm.loads.get(node.id);
    sum.cpu += load?.cpu ?? 0;
    sum.memory += load?.memoryMib ?? 0;
    if (node.state === "ready") {
      sum.cpus += node.nanoCpus / 1e7;
      sum.memories += node.memoryBytes / 2 ** 20;
    }
  }
  return sum;
}

/** A task that runs, or is on its way. */
export function isAlive(task) {
  return !ENDED.has(task.state);
}

export function isRunning(task) {
  return task.state === "running" && task.desired === "running" && !isLost(task);
}

/** Its node is down, so its state is only the last one that was reported. */
export function isLost(task) {
  return isAlive(task) && swarm.nodes.get(task.node)?.state === "down";
}

const TONES = { running: "good", complete: "idle", shutdown: "idle", remove: "idle", pending: "warn" };

/** How a task's state is meant. */
export function toneOf(task) {
  if (task.health === "unhealthy" || isLost(task)) return "bad";
  return TONES[task.state] ?? (ENDED.has(task.state) ? "bad" : "busy");
}

/** `web.3`, or of a global service `web.node2`. */
export function nameOf(task) {
  const service = swarm.services.get(task.service)?.name ?? "removed service";
  return `${service}.${task.slot || nodeName(task.node)}`;
}

export function nodeName(id) {
  return swarm.nodes.get(id)?.name || id.slice(0, 12);
}

/** How a service stands: its tone, a word, and how many tasks run of how many. */
export function standing(service) {
  const tasks = swarm.ofService.get(service.id) ?? [];
  const running = tasks.filter(isRunning).length;
  const alive = tasks.filter((task) => isAlive(task) && task.desired !== "shutdown" && task.desired !== "remove");
  const wanted = service.replicas ?? alive.length;
  const updated = tasks.filter((task) => isRunning(task) && task.version >= service.version).length;
  const isJob = service.mode.includes("job") || service.mode === "cron";
  const stands = (tone, word, reason = "") => ({ tone, word, reason, running, wanted, updated, isJob });
  if (service.trouble) return stands("bad", "stuck", service.trouble);
  if (service.update === "updating") return stands("busy", "updating", service.updateMessage);
  if (service.update === "rollback_started") return stands("busy", "rolling back", service.updateMessage);
  if (service.update === "canary") return stands("warn", "canary awaits promotion", service.updateMessage);
  if (service.update.endsWith("paused")) return stands("bad", "update paused", service.updateMessage);
  if (isJob)
    return running ? stands("busy", "in progress") : stands("idle", service.mode === "cron" ? "scheduled" : "done");
  if (running >= wanted) return wanted ? stands("good", "running") : stands("idle", "no tasks");
  const waiting = alive.find((task) => task.trouble && !isRunning(task));
  let reason = waiting?.trouble ?? lastFailure(tasks);
  if (waiting?.isCrashLoop && lastFailure(tasks)) reason += `: ${lastFailure(tasks)}`;
  return reason ? stands(running ? "warn" : "bad", running ? "degraded" : "down", reason) : stands("busy", "starting");
}

function lastFailure(tasks) {
  const failed = tasks.filter((task) => task.state === "failed" || task.state === "rejected");
  return failed.sort((a, b) => b.since - a.since)[0]?.trouble ?? "";
}
