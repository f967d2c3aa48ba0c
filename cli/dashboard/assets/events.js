// The swarm's events, which the managers are asked for.
import { parameter, setParameters } from "./address.js";
import { h, keyed, prose, show, text } from "./dom.js";
import { swarm } from "./feed.js";
import { poll } from "./http.js";
import { filter, notices } from "./parts.js";
import { clock, dayAndClock, describeEvent, many } from "./words.js";

/** The pause between requests, in milliseconds. */
const REFRESH = 4000;
const ROWS_MAX = 500;
/** @type {Record<string, string>} */
const PERIODS = { 1: "the last hour", 6: "the last 6 hours", 24: "the last 24 hours", 168: "the last 7 days" };

/** @param {SwarmEvent} event */
const describe = (event) => describeEvent(event, (id) => swarm.nodes.get(id)?.name);

/** A removed task or service still has a page, with its logs. @param {SwarmEvent} event */
function addressOf({ Type, Actor }) {
  if (Actor?.Attributes?.task) return `#/tasks/${Actor.Attributes.task}`;
  return Type === "service" || Type === "node" ? `#/${Type}s/${Actor?.ID}` : undefined;
}

/** @param {SwarmEvent} event */
function eventRow(event) {
  const [[tone, name, description], date] = [describe(event), new Date(event.time * 1000)];
  const format = date.toDateString() === new Date().toDateString() ? clock : dayAndClock;
  const time = h("time", { datetime: date.toISOString() }, format(date.getTime()));
  const content = h("span", {}, h("a", { href: addressOf(event) }, h("b", {}, name)), " ", prose(h("span"), description));
  return { element: h("li", { class: `state ${tone}` }, h("i"), time, content) };
}

/**
 * @param {string} hours
 * @param {(event: SwarmEvent) => boolean} isShown
 * @param {number} [limit]
 */
export function eventList(hours, isShown, limit) {
  /** @param {SwarmEvent} event */
  const key = (event) => `${event.timeNano} ${event.Action} ${event.Actor?.ID}`;
  const list = keyed(h("ol", { class: "events" }), eventRow, key);
  const [summary, warnings] = [h("p", { class: "dim" }, "Loading…"), notices()];
  /** @type {SwarmEvent[] | undefined} */
  let all;
  const refilter = () => {
    if (!all) return;
    const found = all.filter(isShown);
    const omitted = found.length > ROWS_MAX ? `; the newest ${ROWS_MAX} are shown` : "";
    list.update(found.slice(0, ROWS_MAX));
    text(summary, `${many(found.length, "event")} in ${PERIODS[hours]}${omitted}.`);
    show(summary, !limit || !found.length);
  };
  /** @param {{events: SwarmEvent[], warnings: string[]}} response */
  const onResponse = (response) => {
    all = response.events;
    warnings.update(limit ? [] : response.warnings);
    refilter();
  };
  const address = `/events?hours=${hours}${limit ? `&limit=${limit}` : ""}`;
  const close = poll(address, REFRESH, onResponse, (error) => warnings.update([`Cannot list the events: ${error}`]));
  return { element: h("div", {}, warnings.element, summary, list.element), refilter, close };
}

/** @returns {View} */
export function events() {
  const search = filter("Filter events", () => list.refilter());
  const options = Object.entries(PERIODS).map(([value, name]) =>
    h("option", { value, selected: value === parameter("hours") }, name.replace("the l", "L")),
  );
  const period = h("select", { "aria-label": "Period" }, options);
  const load = () => eventList(period.value, (event) => search.matches(...describe(event)));
  let list = load();
  const holder = h("div", {}, list.element);
  period.addEventListener("change", () => {
    setParameters({ hours: period.value });
    list.close();
    list = load();
    holder.replaceChildren(list.element);
  });
  const head = h("div", { class: "head" }, h("h1", {}, "Events"), period, search.element);
  return { element: h("div", {}, head, holder), close: () => list.close(), title: "Events" };
}
