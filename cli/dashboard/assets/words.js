// Formats numbers, times and events.

const UNITS = ["MiB", "GiB", "TiB", "PiB"];

/** @param {number} mebibytes */
export function memory(mebibytes) {
  let [amount, unit] = [mebibytes, 0];
  for (; amount >= 1000 && unit < UNITS.length - 1; unit += 1) amount /= 1024;
  return `${amount >= 100 || unit === 0 ? Math.round(amount) : amount.toFixed(1)} ${UNITS[unit]}`;
}

/** @param {number} bytes */
export function size(bytes) {
  if (bytes < 1024) return `${bytes} B`;
  return bytes < 2 ** 20 ? `${Math.round(bytes / 1024)} KiB` : memory(bytes / 2 ** 20);
}

/** Hundredths of a processor. @param {number} hundredths */
export function processors(hundredths) {
  return hundredths >= 1000 ? (hundredths / 100).toFixed(0) : (hundredths / 100).toFixed(2);
}

/** @param {number} count */
export function number(count) {
  return count.toLocaleString("en");
}

/** @param {number} count @param {string} one */
export function many(count, one, more = `${one}s`) {
  return `${number(count)} ${count === 1 ? one : more}`;
}

/** The age of a time in milliseconds since 1970. @param {number} time */
export function ago(time) {
  if (!time) return "";
  const seconds = Math.max(0, Math.round((Date.now() - time) / 1000));
  for (const [unit, length] of Object.entries({ d: 86400, h: 3600, m: 60 })) {
    if (seconds >= length) return `${Math.floor(seconds / length)}${unit} ago`;
  }
  return `${seconds}s ago`;
}

/** An exact duration. @param {number} nanoseconds */
export function duration(nanoseconds) {
  const units = Object.entries({ h: 3600e9, m: 60e9, s: 1e9, ms: 1e6 });
  const [unit, length] = units.find(([, length]) => nanoseconds % length === 0) ?? ["ns", 1];
  return `${nanoseconds / length}${unit}`;
}

const CLOCK = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });

/** @param {number} time */
export function clock(time) {
  return CLOCK.format(time);
}

export const shortClock = new Intl.DateTimeFormat("en-GB", { timeStyle: "short" }).format;

const DAY = new Intl.DateTimeFormat("en-GB", { day: "2-digit", month: "short" });

/** @param {number} time */
export const dayAndClock = (time) => `${DAY.format(time)} ${clock(time)}`;

const DATE_TIME = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** @param {number} time */
export function dateTime(time) {
  return DATE_TIME.format(time);
}

/** @param {Record<string, string | undefined>} attributes @param {string} name */
function change(attributes, name) {
  const [before, now] = [attributes[`${name}.old`], attributes[`${name}.new`]];
  return before || now ? `${before ?? "none"} → ${now ?? "none"}` : "";
}

/** A change of image. Within one repository, the new one is shown by its tag. */
function images(before = "", now = "") {
  const [old, next] = [before.split("@")[0], now.split("@")[0]];
  if (old && old === next) return `${old} has new content`;
  const tag = old.lastIndexOf(":");
  const isSame = tag > old.lastIndexOf("/") && next.startsWith(old.slice(0, tag + 1));
  return change(
    { "image.old": old || undefined, "image.new": isSame ? next.slice(tag + 1) : next || undefined },
    "image",
  );
}

/**
 * An event's tone, subject and description.
 * @param {SwarmEvent} input
 * @param {(id: string) => string | undefined} nameOfNode
 * @returns {[Tone, string, string]}
 */
export function describeEvent(input, nameOfNode) {
  const { Type: kind, Action: action, Actor: { ID: id = "", Attributes: attributes = {} } = {} } = input;
  // A global service's task has its node's ID in place of a slot. A node has no name yet when it joins.
  const [service, slot = ""] = (attributes.name ?? "").split(".");
  const taskName = `${service}.${nameOfNode(slot) ?? slot}`;
  const name = kind === "container" || kind === "task" ? taskName : attributes.name || nameOfNode(id) || id.slice(0, 12);
  const at = attributes.node ? ` on ${attributes.node}` : "";
  const because = attributes.error ? `: ${attributes.error}` : "";
  switch (`${kind} ${action}`) {
    case "container start":
      // The event comes before the process runs.
      return ["busy", name, `is starting${at}`];
    case "container die":
      if (!attributes.error) return ["idle", name, `exited with code ${attributes.exitCode}${at}`];
      return ["bad", name, `failed${at}${because}`];
    case "container oom":
      return ["bad", name, `ran out of memory${at}`];
    case "service converge":
      return ["good", name, `converged after ${attributes.seconds} s`];
    case "service create":
    case "node create":
    case "network create":
    case "secret create":
    case "config create":
      return ["busy", name, kind === "node" ? "joined the swarm" : `${kind} created`];
  }
  if (kind === "container")
    return [action.includes("un") ? "bad" : "good", name, `is ${action.split(": ")[1] ?? action}${at}`];
  if (kind === "task")
    return [["rejected", "orphaned", "missed"].includes(action) ? "bad" : "idle", name, `${action}${at}${because}`];
  if (action === "remove") return ["idle", name, `${kind} removed`];
  const image = images(attributes["image.old"], attributes["image.new"]);
  const changes = [
    image && `image ${image}`,
    ...["replicas", "availability", "role", "state"].map(
      (part) => change(attributes, part) && `${part} ${change(attributes, part)}`,
    ),
    attributes["updatestate.new"] && `update ${attributes["updatestate.new"].replace("updating", "started").replaceAll("_", " ")}`,
  ].filter(Boolean);
  const isBad = attributes["state.new"] === "down" || attributes["updatestate.new"]?.endsWith("paused");
  return [isBad ? "bad" : "busy", name, changes.length ? changes.join(", ") : "updated"];
}
