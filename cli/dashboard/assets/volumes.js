// The volumes of all nodes, and their moves, backups and restores.
import { h, keyed, show, text } from "./dom.js";
import { poll, swarm } from "./feed.js";
import { stateColumn } from "./lists.js";
import { filter, mark, table, textColumn } from "./parts.js";
import { dateTime, size } from "./words.js";

/** The pause between requests, in milliseconds. Each makes every node walk its volumes. */
const REFRESH = 30_000;

const TONES = { complete: "good", failed: "bad", scheduled: "idle", cancelled: "idle" };

const backupTime = (volume) => Date.parse(volume.LastBackup) || 0;

const VOLUME_COLUMNS = [
  textColumn("Node", (volume) => volume.Node),
  textColumn("Name", (volume) => volume.Name, "wide"),
  {
    title: "Size",
    kind: "number",
    sort: (volume) => -(volume.Size ?? -1),
    say: (volume) => (volume.Size == null ? "–" : size(volume.Size)),
  },
  textColumn("Slots", (volume) => volume.Slots.join(", "), "wide"),
  {
    title: "Last backup",
    sort: backupTime,
    say: (volume) => (volume.LastBackup ? dateTime(backupTime(volume)) : "never"),
  },
  textColumn("Problem", (volume) => volume.Problem, "wide"),
];

const OPERATION_COLUMNS = [
  { title: "Time", sort: ({ time }) => -time, say: ({ time }) => dateTime(time) },
  textColumn("Operation", ({ kind }) => kind),
  textColumn("Volume", ({ volume }) => volume, "wide"),
  textColumn("Node", ({ node, destination }) => [node, destination].filter(Boolean).join(" → ")),
  stateColumn(
    "State",
    ({ state }) => [TONES[state.toLowerCase()] ?? "busy", state],
    ({ state }) => state,
  ),
  { title: "Processed", kind: "number", sort: ({ bytes }) => -bytes, say: ({ bytes }) => (bytes ? size(bytes) : "–") },
  textColumn("Message", ({ message }) => message, "wide"),
];

export function volumes() {
  const list = table({ name: "Volumes", columns: VOLUME_COLUMNS, empty: "No matching volumes." });
  const operations = table({
    name: "Operations",
    columns: OPERATION_COLUMNS,
    empty: "No matching operations.",
  });
  const status = h("span", { class: "dim" }, "Measuring…");
  const notices = h("div", { class: "notices", role: "status" });
  let [rows, warnings] = [undefined, []];

  const update = (changed) => {
    if (changed && !changed.operations && !changed.gone) return;
    show(list.element, rows !== undefined);
    list.update((rows ?? []).filter((row) => search.wants(row.Node, row.Name, row.Problem, ...row.Slots)));
    const matches = (row) => search.wants(row.kind, row.volume, row.node, row.destination, row.state);
    operations.update([...swarm.operations.values()].filter(matches));
    keyed(notices, [...new Set(warnings)], String, (warning) => h("p", {}, mark("warn", warning)));
  };
  const received = (answer) => {
    // Host names need not be unique, so the position is the key.
    rows = answer.Volumes.map((volume, id) => ({ ...volume, id }));
    warnings = answer.Warnings;
    text(status, `as of ${dateTime(Date.now())}`);
    update();
  };
  const failed = (error) => {
    warnings = [`Cannot list the volumes: ${error.message}`];
    if (!rows) text(status, "");
    update();
  };
  const search = filter("Filter volumes", () => update());
  const element = h(
    "div",
    { class: "volumes" },
    h("div", { class: "head" }, h("h1", {}, "Volumes"), status, search.element),
    notices,
    list.element,
    h("section", {}, h("h2", {}, "Operations"), operations.element),
  );
  const close = poll("/volumes", REFRESH, received, failed);
  return { element, update, close, title: "Volumes" };
}
