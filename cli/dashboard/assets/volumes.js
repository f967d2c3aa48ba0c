// The volumes of all nodes, and their moves, backups and restores.
import { h, text } from "./dom.js";
import { swarm } from "./feed.js";
import { poll } from "./http.js";
import { filter, notices } from "./parts.js";
import { problemsOfType } from "./problems.js";
import { SPEC_REFRESH } from "./spec.js";
import { stateColumn, table, textColumn } from "./table.js";
import { dateTime, size } from "./words.js";

/** The pause between requests, in milliseconds. Each makes every node walk its volumes. */
const REFRESH = 30_000;

/** @type {Record<string, Tone | undefined>} */
const TONES = { complete: "good", failed: "bad", scheduled: "idle", cancelled: "idle" };

/** @param {Volume} volume */
const backupTime = (volume) => (volume.LastBackup ? Date.parse(volume.LastBackup) : 0);

/** @type {Column<Volume>[]} */
const VOLUME_COLUMNS = [
  textColumn("Node", (volume) => volume.Node),
  textColumn("Name", (volume) => volume.Name, "wide"),
  {
    title: "Size",
    kind: "number",
    sort: (volume) => -(volume.Size ?? -1),
    text: (volume) => (volume.Size == null ? "–" : size(volume.Size)),
  },
  textColumn("Slots", (volume) => volume.Slots.join(", "), "wide"),
  {
    title: "Last backup",
    sort: backupTime,
    text: (volume) => (volume.LastBackup ? dateTime(backupTime(volume)) : "never"),
  },
  textColumn("Problem", (volume) => volume.Problem, "wide"),
];

/** @type {Column<Operation>[]} */
const OPERATION_COLUMNS = [
  { title: "Time", sort: ({ time }) => -time, text: ({ time }) => dateTime(time) },
  textColumn("Operation", ({ kind }) => kind),
  textColumn("Volume", ({ volume }) => volume, "wide"),
  textColumn("Node", ({ node, destination }) => [node, destination].filter(Boolean).join(" → ")),
  stateColumn(({ state }) => [TONES[state.toLowerCase()] ?? "busy", state]),
  { title: "Processed", kind: "number", sort: ({ bytes }) => -bytes, text: ({ bytes }) => (bytes ? size(bytes) : "–") },
  textColumn("Message", ({ message }) => message, "wide"),
];

/** @typedef {{kind: string, source: string, target: string, isReadOnly: boolean}} Mount */
/** @type {Column<Mount>[]} */
const MOUNT_COLUMNS = [
  textColumn("Mount point", (mount) => mount.target, "wide"),
  textColumn("Type", (mount) => mount.kind),
  textColumn("Source", (mount) => mount.source || "–", "wide"),
  textColumn("Access", (mount) => (mount.isReadOnly ? "read-only" : "read-write")),
];

/** @param {(volume: Volume) => boolean} isShown */
function volumeTable(isShown) {
  const list = table({ name: "Volumes", columns: VOLUME_COLUMNS, empty: "No matching volumes." });
  const [measuredAt, warnings] = [h("span", { class: "dim" }, "Measuring…"), notices()];
  /** @type {Volume[] | undefined} */
  let rows;
  const refilter = () => rows && list.update(rows.filter(isShown));
  /** @param {{Volumes: Volume[], Warnings: string[]}} response */
  const onResponse = (response) => {
    rows = response.Volumes;
    warnings.update(response.Warnings);
    text(measuredAt, `as of ${dateTime(Date.now())}`);
    refilter();
  };
  const close = poll("/volumes", REFRESH, onResponse, (error) => {
    warnings.update([`Cannot list the volumes: ${error}`]);
    if (!rows) text(measuredAt, "");
  });
  return { element: h("div", {}, warnings.element, list.element), measuredAt, refilter, close };
}

/**
 * A service's mounts, and the volumes that they name or that hold its slots' data.
 * @param {Service} service
 * @returns {Panel}
 */
export function serviceVolumes({ id, name }) {
  const mountList = table({ name: "Mounts", columns: MOUNT_COLUMNS, empty: "This service has no mounts." });
  const warnings = notices();
  /** @type {string[]} */
  let sources = [];
  const list = volumeTable(
    ({ Name, Slots }) => sources.includes(Name) || Slots.some((slot) => slot.replace(/\.\d+$/, "") === name),
  );
  /** @param {{mounts: Mount[]}} spec */
  const onResponse = ({ mounts }) => {
    sources = mounts.filter(({ kind }) => kind === "volume").map(({ source }) => source);
    warnings.update([]);
    mountList.update(mounts);
    list.refilter();
  };
  const stop = poll(`/services/${id}/spec`, SPEC_REFRESH, onResponse, (error) =>
    warnings.update([`Cannot list the mounts: ${error}`]),
  );
  const close = () => {
    stop();
    list.close();
  };
  const section = h("section", {}, h("h2", {}, "Volumes on the nodes", list.measuredAt), list.element);
  return { element: h("div", { class: "sections" }, warnings.element, mountList.element, section), close };
}

/** @returns {View} */
export function volumes() {
  const problems = problemsOfType("volume");
  const search = filter("Filter volumes", () => update());
  const list = volumeTable((row) => search.matches(row.Node, row.Name, row.Problem, ...row.Slots));
  const operations = table({ name: "Operations", columns: OPERATION_COLUMNS, empty: "No matching operations." });
  /** @param {Delta} [delta] */
  const update = (delta) => {
    if (delta && !delta.operations && !delta.gone) return;
    problems.update();
    list.refilter();
    const all = [...swarm.operations.values()];
    operations.update(all.filter((row) => search.matches(row.kind, row.volume, row.node, row.destination, row.state)));
  };
  const element = h(
    "div",
    { class: "sections" },
    h("div", { class: "head" }, h("h1", {}, "Volumes"), list.measuredAt, search.element),
    problems.element,
    list.element,
    h("section", {}, h("h2", {}, "Operations"), operations.element),
  );
  return { element, update, close: list.close, title: "Volumes" };
}
