// Numbers, moments and what happened, in words.

const UNITS = ["MiB", "GiB", "TiB", "PiB"];

export function memory(mebibytes) {
  let [amount, unit] = [mebibytes, 0];
  for (; amount >= 1000 && unit < UNITS.length - 1; unit += 1) amount /= 1024;
  return `${amount >= 100 || unit === 0 ? Math.round(amount) : amount.toFixed(1)} ${UNITS[unit]}`;
}

export function size(bytes) {
  if (bytes < 1024) return `${bytes} B`;
  return bytes < 2 ** 20 ? `${Math.round(bytes / 1024)} KiB` : memory(bytes / 2 ** 20);
}

/** Hundredths of a processor. */
export function processors(hundredths) {
  return hundredths >= 1000 ? (hundredths / 100).toFixed(0) : (hundredths / 100).toFixed(2);
}

export function number(count) {
  return count.toLocaleString("en");
}

export function many(count, one, more = `${one}s`) {
  return `${number(count)} ${count === 1 ? one : more}`;
}

/** How long ago a moment was, in milliseconds since 1970. */
export function ago(time) {
  const seconds = Math.max(0, Math.round((Date.now() - time) / 1000));
  for (const [length, unit] of [
    [86400, "d"],
    [3600, "h"],
    [60, "m"],
  ]) {
    if (seconds >= length) return `${Math.floor(seconds / length)}${unit}`;
  }
  return `${seconds}s`;
}

const CLOCK = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });

export function clock(time) {
  return CLOCK.format(time);
}

const DATE_TIME = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

export function dateTime(time) {
  return DATE_TIME.format(time);
}

function change(said, name) {
  const [before, now] = [said[`${name}.old`], said[`${name}.new`]];
  return before || now ? `${before ?? "none"} → ${now ?? "none"}` : "";
}

/** From one image to another: of the same repository, by what stands behind it. */
function images(before = "", now = "") {
  const [old, next] = [before.split("@")[0], now.split("@")[0]];
  const tag = old.lastIndexOf(":");
  const isSame = tag > old.lastIndexOf("/") && next.startsWith(old.slice(0, tag + 1));
  return change(
    { "image.old": old || undefined, "image.new": isSame ? next.slice(tag + 1) : next || undefined },
    "image",
  );
}

/** An event: how it is meant, and its subject and the rest as a sentence. */
export function happened({ Type: kind, Action: action, Actor: { Attributes: said = {} } = {} }) {
  const name = kind === "container" || kind === "task" ? (said.name ?? "").split(".").slice(0, 2).join(".") : said.name;
  const at = said.node ? ` on ${said.node}` : "";
  const because = said.error ? `: ${said.error}` : "";
  switch (`${kind} ${action}`) {
    case "container start":
      return ["good", name, `started${at}`];
    case "container die": {
      const isWell = said.exitCode === "0" || !said.error;
      return [isWell ? "idle" : "bad", name, `ended with code ${said.exitCode}${at}${because}`];
    }
    case "container oom":
      return ["bad", name, `ran out of memory${at}`];
    case "service converge":
      return ["good", name, `converged after ${said.seconds} s`];
    case "service create":
    case "node create":
    case "network create":
    case "secret create":
    case "config create":
      return ["busy", name, kind === "node" ? "joined as a node" : `${kind} created`];
  }
  if (kind === "notice") return ["warn", "", action];
  if (kind === "container")
    return [action.includes("un") ? "bad" : "good", name, `is ${action.split(": ")[1] ?? action}${at}`];
  if (kind === "task")
    return [["rejected", "orphaned", "missed"].includes(action) ? "bad" : "idle", name, `${action}${at}${because}`];
  if (action === "remove") return ["idle", name, `${kind} removed`];
  const image = images(said["image.old"], said["image.new"]);
  const changes = [
    image && `image ${image}`,
    ...["replicas", "availability", "role", "state"].map(
      (part) => change(said, part) && `${part} ${change(said, part)}`,
    ),
    said["updatestate.new"] && `update ${said["updatestate.new"].replaceAll("_", " ")}`,
  ].filter(Boolean);
  const isBad = said["state.new"] === "down" || said["updatestate.new"]?.endsWith("paused");
  return [isBad ? "bad" : "busy", name, changes.length ? changes.join(", ") : "was changed"];
}
