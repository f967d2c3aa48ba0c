// Lists of the leader's problems.
import { buttons, rollBack } from "./actions.js";
import { attribute, h, keyed, prose, show, text } from "./dom.js";
import { swarm } from "./feed.js";
import { printable } from "./logs.js";
import { badge, notices, stackAddress } from "./parts.js";
import { status } from "./status.js";
import { dateTime } from "./words.js";

/** The number of problems that a list shows. */
const ROWS_MAX = 200;
/** The kinds that warn of trouble to come, or of a change that has not happened. The others mean that something is failing now. */
const WARNINGS = /^(unencrypted|clock|feature-failed|.*-certificate|.*-waiting|job-missed|backup-(overdue|check))$/;

const NO_TARGET = "Nobody is told of a problem: add a target with “skep alert target create”.";

/** @param {Problem} problem @returns {Tone} */
const toneOf = ({ kind, isSilenced }) => (isSilenced ? "idle" : WARNINGS.test(kind) ? "warn" : "bad");

/** The worst first. @param {Problem} problem */
const rankOf = (problem) => ["bad", "warn", "idle"].indexOf(toneOf(problem));

/** @param {Problem} problem */
function addressOf({ objectType, serviceId, nodeId, stack }) {
  if (objectType === "volume") return "#/volumes";
  if (objectType === "stack") return `${stackAddress(stack)}/releases`;
  if (serviceId) return `#/services/${serviceId}`;
  return nodeId ? `#/nodes/${nodeId}` : undefined;
}

/** @type {import("./actions.js").Action<Problem>} */
const ROLL_BACK = [
  "Roll back",
  ({ rollbackTo }) => rollbackTo !== null,
  ({ stack, serviceId, rollbackTo: to }) => rollBack(to ? stack : "", swarm.services.get(serviceId), to ?? undefined),
];

/** @returns {Widget<Problem>} */
function problemRow() {
  const [kind, name, since] = [badge(), h("a"), h("span", { class: "dim" })];
  const [cause, remedy] = [h("p"), h("p", { class: "dim" })];
  const [log, logs, actions] = [h("pre"), h("a", {}, "Logs"), buttons([ROLL_BACK])];
  return {
    element: h("li", {}, kind.element, name, since, cause, log, remedy, h("p", { class: "row" }, logs, actions.element)),
    update(problem) {
      kind.update([toneOf(problem), problem.kind]);
      text(name, problem.object);
      attribute(name, "href", addressOf(problem));
      text(
        since,
        [problem.since && `since ${dateTime(problem.since)}`, problem.isSilenced && "silenced"]
          .filter(Boolean)
          .join(", "),
      );
      prose(cause, problem.cause);
      prose(remedy, problem.remedy);
      text(log, problem.log?.map(printable).join("\n"));
      show(log, Boolean(problem.log?.length));
      const { serviceId, stack } = problem;
      const owner = serviceId ? `#/services/${serviceId}` : stack && stackAddress(stack);
      attribute(logs, "href", `${owner}/logs`);
      show(logs, Boolean(owner));
      actions.update(problem);
    },
  };
}

/** @param {() => Problem[]} select */
export function problemList(select) {
  const list = keyed(
    h("ul", { class: "problems", "aria-label": "Problems" }),
    problemRow,
    ({ kind, objectId }) => `${kind} ${objectId}`,
  );
  const more = notices();
  const update = () => {
    const problems = select().toSorted((a, b) => rankOf(a) - rankOf(b));
    list.update(problems.slice(0, ROWS_MAX));
    more.update(problems.length > ROWS_MAX ? [`“skep status” lists ${problems.length - ROWS_MAX} more.`] : []);
  };
  return { element: h("div", {}, list.element, more.element), update };
}

/** @param {string[]} types */
export const problemsOfType = (...types) =>
  problemList(() => status.report?.problems.filter(({ objectType }) => types.includes(objectType)) ?? []);

/** All problems, and what the leader could not check. */
export function allProblems() {
  const [list, summary, unchecked] = [problemList(() => status.report?.problems ?? []), badge(), notices()];
  const [card, alerts] = [h("p", { class: "card" }, summary.element), h("p", { class: "dim" })];
  const update = () => {
    const { report, error } = status;
    list.update();
    unchecked.update(report?.unchecked.map((sentence) => `Not checked: ${sentence}`) ?? []);
    show(card, !report?.problems.length);
    const targets = report?.alertTargets;
    show(alerts, Boolean(targets));
    text(alerts, targets?.length ? `Alerts go to ${targets.join(", ")}.` : NO_TARGET);
    if (!report) summary.update(error ? ["warn", "The list of problems is unavailable."] : ["idle", "Checking…"]);
    else summary.update(report.unchecked.length ? ["idle", "The check is incomplete."] : ["good", "No problems."]);
  };
  return { element: h("section", {}, h("h2", {}, "Problems"), card, list.element, unchecked.element, alerts), update };
}
