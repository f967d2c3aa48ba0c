// The leader's problems and service states, and their colours. The page does not decide what is a problem.
import { isAlive, isLost, tasksOn } from "./feed.js";
import { poll } from "./http.js";
import { many } from "./words.js";

// In milliseconds.
const REFRESH = 2000;
const AGE_MAX = 10_000;
const TIMEOUT = 60_000;

export const status = {
  /** Undefined unless it is current. @type {Status | undefined} */
  report: undefined,
  /** Why there is no report from a leader; "" while the first one loads. */
  error: "",
};

/** @type {Map<string, Problem[]>[]} */
let [byService, byNode, byStack] = [new Map(), new Map(), new Map()];

/** @param {() => void} onChange */
export function followStatus(onChange) {
  let [receivedAt, previous] = [Date.now(), ""];
  /** @param {Status | undefined} report */
  const set = (report, error = "") => {
    receivedAt = Date.now();
    const current = JSON.stringify([report, error]);
    if (current === previous) return;
    [previous, status.report, status.error] = [current, report, error];
    const problems = report?.problems ?? [];
    byService = Map.groupBy(problems, (problem) => problem.serviceId);
    byNode = Map.groupBy(problems, (problem) => problem.nodeId);
    byStack = Map.groupBy(problems, (problem) => problem.stack);
    onChange();
  };
  const expire = () => {
    if (!status.error && Math.abs(Date.now() - receivedAt) > AGE_MAX)
      set(undefined, `no report from the leader for over ${AGE_MAX / 1000} seconds`);
  };
  setInterval(expire, 1000);
  document.addEventListener("visibilitychange", expire);
  /** @param {Status} report */
  const onReport = (report) => set(report, report.hasLeader ? "" : "the swarm has no leader");
  poll("/status", REFRESH, onReport, (error) => set(undefined, error), TIMEOUT);
}

/** @param {string} id */
export const serviceProblems = (id) => byService.get(id) ?? [];
/** @param {string} id */
export const nodeProblems = (id) => byNode.get(id) ?? [];
/** @param {string} name */
export const stackProblems = (name) => byStack.get(name) ?? [];

/** The counts of `service ls`. @param {Service} service */
export const countsOf = ({ id }) => status.report?.counts?.[id] ?? { running: 0, desired: 0, text: "–" };

/** The sort order of states. */
export const RANK = { bad: 0, warn: 1, busy: 2, good: 3, idle: 4 };

/** @type {Record<string, Tone | undefined>} */
const SERVICE_TONES = {
  running: "good",
  starting: "busy",
  updating: "busy",
  degraded: "warn",
  down: "bad",
  failed: "bad",
};
/** @type {Record<string, Tone | undefined>} */
const TASK_TONES = { running: "good", complete: "idle", shutdown: "idle", remove: "idle", pending: "warn" };

/**
 * An object with a problem is never green.
 * @param {State} state
 * @param {Problem[]} problems
 * @returns {State}
 */
function withProblems([tone, label], problems) {
  if (!problems.length || RANK[tone] <= RANK.warn) return [tone, label];
  return ["warn", `${label}, ${many(problems.length, "problem")}`];
}

/** @param {Service} service @returns {State} */
function reportedState(service) {
  const state = status.report?.services[service.id]?.state ?? "unknown";
  return [SERVICE_TONES[state] ?? "idle", state];
}

/** @param {Service} service */
export const serviceState = (service) => withProblems(reportedState(service), serviceProblems(service.id));

/** The state of its worst service. @param {string} name @param {Service[]} services */
export function stackState(name, services) {
  const [worst] = services.map(reportedState).sort(([a], [b]) => RANK[a] - RANK[b]);
  return withProblems(worst ?? ["idle", "no services"], stackProblems(name));
}

/** @param {SwarmNode} node @returns {State} */
export function nodeState({ id, state, availability }) {
  if (state !== "ready") return ["bad", state];
  if (availability === "drain" && tasksOn(id).length) return ["warn", "draining"];
  const label = { drain: "drained", pause: "paused" }[availability];
  return withProblems(label ? ["idle", label] : ["good", state], nodeProblems(id));
}

/** @param {Task} task @returns {State} */
export function taskState(task) {
  if (isLost(task)) return ["bad", "lost"];
  if (task.health === "unhealthy") return ["bad", "unhealthy"];
  return [TASK_TONES[task.state] ?? (isAlive(task) ? "busy" : "bad"), task.state];
}
