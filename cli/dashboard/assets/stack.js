// A stack's page.
import { buttons, rollBack } from "./actions.js";
import { h, keyed, show } from "./dom.js";
import { servicesByStack } from "./feed.js";
import { poll } from "./http.js";
import { SERVICES } from "./lists.js";
import { logs, removed } from "./logs.js";
import { heading, notices, stackAddress, tabs } from "./parts.js";
import { problemList } from "./problems.js";
import { releaseDiff } from "./spec.js";
import { stackProblems, stackState } from "./status.js";
import { stateColumn, table, textColumn } from "./table.js";
import { dateTime } from "./words.js";

/** The pause between requests, in milliseconds. */
const REFRESH = 5000;

/** @type {Record<string, Tone | undefined>} */
const TONES = { succeeded: "good", running: "busy", failed: "bad", "rolling back": "warn", "rolled back": "warn" };

/** @type {Column<Release>[]} */
const COLUMNS = [
  { title: "Release", sort: (release) => -release.number, text: (release) => release.number },
  stateColumn(({ state }) => [TONES[state] ?? "idle", state]),
  { title: "Started", text: (release) => dateTime(release.time) },
  textColumn("Account", (release) => release.account),
  {
    title: "Message",
    kind: "wide",
    text: ({ rollbackTo, note, error }) => [rollbackTo && `Rollback to ${rollbackTo}`, note, error].filter(Boolean).join("; "),
  },
];

/** @param {string} name @param {string} [tab] @returns {View} */
export function stack(name, tab) {
  const [path, up] = [`/stacks/${encodeURIComponent(name)}`, "#/stacks"];
  const services = () => servicesByStack().get(name) ?? [];
  if (!services().length && !stackProblems(name).length) return removed("stack", name, ["Stacks", up]);
  const actions = buttons([["Roll back", () => true, () => rollBack(name)]]);
  actions.update(undefined);
  const [head, problems] = [heading(["Stacks", up], name, actions.element), problemList(() => stackProblems(name))];
  const panel = tabs(stackAddress(name), tab, {
    Services() {
      const { element, update } = table(SERVICES);
      return { element, update: () => update(services()) };
    },
    Releases: () => releases(path),
    Logs: () => logs("stack", name),
  });
  const update = () => {
    head.update(stackState(name, services()));
    problems.update();
    panel.update?.();
  };
  return {
    element: h("div", {}, head.element, problems.element, panel.elements),
    update,
    close: panel.close,
    title: name,
    up,
  };
}

/** A menu of releases. @param {string} name @param {() => void} change */
function releaseMenu(name, change) {
  const select = h("select", { name, on: { change } });
  /** @param {Release} release */
  const option = ({ number }) => ({ element: h("option", {}, String(number)) });
  return { select, update: keyed(select, option, ({ id }) => id).update };
}

/**
 * The releases, and the differences between two of them. Until the user chooses, those are the newest and the last good one before it.
 * @param {string} path
 * @returns {Panel}
 */
function releases(path) {
  const list = table({
    name: "Releases",
    columns: COLUMNS,
    empty: "No releases. The history starts with the next “skep stack deploy”.",
  });
  const [warnings, output] = [notices(), h("div")];
  /** @type {Panel | undefined} */
  let diff;
  let shownAddress = "";
  const compare = () => {
    const address = `${path}/diff/${from.select.value}/${to.select.value}`;
    if (address === shownAddress) return;
    diff?.close?.();
    [diff, shownAddress] = [releaseDiff(address), address];
    output.replaceChildren(diff.element);
  };
  let hasChosen = false;
  const choose = () => {
    hasChosen = true;
    compare();
  };
  const [from, to] = [releaseMenu("from", choose), releaseMenu("to", choose)];
  const menus = h(
    "div",
    { class: "row tools" },
    h("label", {}, "From release ", from.select),
    h("label", {}, "to release ", to.select),
  );
  const section = h("section", { hidden: true }, h("h2", {}, "Differences"), menus, output);

  /** @param {{releases: Release[], modified: string[]}} response */
  const onResponse = ({ releases, modified }) => {
    for (const widget of [list, from, to]) widget.update(releases);
    warnings.update(modified.length ? [`Changed by hand since the last release: ${modified.join(", ")}`] : []);
    show(section, releases.length > 1);
    if (releases.length < 2) return;
    const lastGood = releases.slice(0, -1).findLastIndex(({ state }) => state === "succeeded");
    if (!hasChosen) [from.select.selectedIndex, to.select.selectedIndex] = [Math.max(0, lastGood), releases.length - 1];
    compare();
  };
  const stop = poll(`${path}/releases`, REFRESH, onResponse, (error) =>
    warnings.update([`Cannot list the releases: ${error}`]),
  );
  const close = () => {
    stop();
    diff?.close?.();
  };
  return { element: h("div", { class: "sections" }, warnings.element, list.element, section), close };
}
