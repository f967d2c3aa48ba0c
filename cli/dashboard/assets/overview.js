// The whole swarm at a glance: how it stands, what changes, what is wrong, and which tasks run where.
import { attribute, h, keyed, show, text } from "./dom.js";
import { isAlive, isLost, isRunning, nameOf, nodeName, standing, swarm, toneOf, total } from "./feed.js";
import { eventList } from "./lists.js";
import { bar, mark, set, squares } from "./parts.js";
import { many, memory, number, processors } from "./words.js";

const ORDER = { bad: 0, warn: 1, busy: 2 };

export function overview() {
  const stats = {
    tasks: stat("Tasks running", "#/services"),
    services: stat("Healthy services", "#/services"),
    nodes: stat("Nodes ready", "#/nodes"),
    cpu: stat("CPU", "#/nodes", "cpu"),
    memory: stat("Memory", "#/nodes", "memory"),
  };
  const news = h("ul", { class: "news" });
  const calm = h("p", { class: "calm" }, mark("good", "All services are healthy."));
  const begin = h(
    "div",
    { class: "empty" },
    "No service yet. Create one on a manager:",
    h("code", {}, "skep service create --name web -p 80:80 nginx"),
  );
  const places = h("ul", { class: "places" });
  const states = h("span", { class: "row" });
  const events = eventList(12);
  const element = h(
    "div",
    { class: "overview" },
    h("h1", { class: "unseen" }, "Overview"),
    h(
      "section",
      { class: "stats", "aria-label": "Summary" },
      Object.values(stats).map((stat) => stat.element),
    ),
    h(
      "div",
      {},
      h("section", {}, h("h2", {}, "Problems"), calm, news, begin),
      h("section", {}, h("h2", {}, "Where tasks run", states), places),
    ),
    h("section", {}, h("h2", {}, "Recent events", h("a", { href: "#/events" }, "All events")), events.element),
  );

  const load = () => {
    const sum = total();
    stats.cpu.amount(processors(sum.cpu), `of ${number(Math.round(sum.cpus / 100))}`, sum.cpus);
    stats.memory.amount(memory(sum.memory), `of ${memory(sum.memories)}`, sum.memories);
  };
  const update = (changed) => {
    load();
    if (!changed || changed.events) events.update(swarm.events);
    // Most of the time nothing else moves.
    if (changed && !["nodes", "services", "tasks", "operations", "gone"].some((kind) => changed[kind])) {
      for (const { id } of changed.loads ?? []) places.kept.get(id)?.load(swarm.nodes.get(id));
      return;
    }
    const services = [...swarm.services.values()];
    const stands = new Map(services.map((service) => [service, standing(service)]));
    const nodes = [...swarm.nodes.values()].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const tasks = [...swarm.tasks.values()].filter(isAlive);
    const isWell = (service) => ["good", "idle"].includes(stands.get(service).tone);
    const sumOf = (count) => [...stands.values()].reduce((sum, stand) => sum + count(stand), 0);
    stats.tasks.count(
      sumOf((stand) => stand.running),
      sumOf((stand) => (stand.isJob ? stand.running : stand.wanted)),
    );
    stats.services.count(services.filter(isWell).length, services.length);
    stats.nodes.count(nodes.filter((node) => node.state === "ready").length, nodes.length);

    const lines = [
      ...nodes.flatMap(ofNode),
      ...services.filter((service) => !isWell(service)).map((service) => ofService(service, stands.get(service))),
      ...[...swarm.operations.values()].filter((operation) => operation.isFailedBackup).map(ofFailedBackup),
      ...tasks.filter((task) => task.volumeWarning && isRunning(task)).map(ofVolumeWarning),
    ];
    lines.sort((a, b) => ORDER[a.tone] - ORDER[b.tone]);
    keyed(
      news,
      lines,
      (line) => line.id,
      newsLine,
      (line, said) => line.update(said),
    );
    show(calm, !lines.length && services.length > 0);
    show(begin, !services.length);
    const found = Map.groupBy(tasks, (task) => (isLost(task) ? "lost" : task.state));
    const counted = [...found].sort(([, a], [, b]) => b.length - a.length);
    keyed(
      states,
      counted,
      ([word]) => word,
      () => mark(),
      (element, [word, [first, ...more]]) => set(element, toneOf(first), `${number(more.length + 1)} ${word}`),
    );
    keyed(
      places,
      nodes,
      (node) => node.id,
      place,
      (card, node) => card.update(node),
    );
  };
  return { element, update, title: "Overview" };
}

/** A number with what it is of; with `part`, also how that went lately. */
function stat(name, address, part) {
  const [value, rest] = [h("b"), h("span")];
  const line = part && document.createElementNS("http://www.w3.org/2000/svg", "path");
  const drawing = part && document.createElementNS("http://www.w3.org/2000/svg", "svg");
  if (part) {
    for (const [name, value] of [
      ["viewBox", "0 0 90 24"],
      ["preserveAspectRatio", "none"],
      ["aria-hidden", "true"],
    ])
      drawing.setAttribute(name, value);
    drawing.append(line);
  }
  const element = h(
    "a",
    { href: address },
    h("span", {}, name),
    h("span", { class: "value" }, value, " ", rest),
    drawing,
  );
  return {
    element,
    count(there, wanted) {
      text(value, number(there));
      text(rest, `of ${number(wanted)}`);
      attribute(element, "class", there < wanted ? "short" : "");
    },
    amount(used, has, whole) {
      text(value, used);
      text(rest, has);
      // The last is at the right, and the highest of them has some room above.
      const most = Math.max(whole / 50, ...swarm.past.map((sum) => sum[part])) * 1.2 || 1;
      const first = 90 - swarm.past.length;
      const points = swarm.past.map((sum, at) => `${first + at + 1} ${(24 - (24 * sum[part]) / most).toFixed(1)}`);
      attribute(line, "d", points.length > 1 ? `M${points.join("L")}V24H${first + 1}Z` : "M0 24Z");
    },
  };
}

function ofNode(node) {
  const line = { id: node.id, name: node.name, address: `#/nodes/${node.id}`, reason: node.trouble };
  if (node.state !== "ready") return [{ ...line, tone: "bad", word: node.state }];
  if (node.trouble) return [{ ...line, tone: "warn", word: "has a problem" }];
  if (node.availability !== "active")
    return [
      {
        ...line,
        tone: "warn",
        word: node.availability === "drain" ? "drained" : "paused",
        reason: "gets no new tasks",
      },
    ];
  return [];
}

function ofService(service, { tone, word, reason, running, wanted, updated }) {
  const isUpdate = word === "updating" || word === "rolling back" || word === "canary awaits promotion";
  const [part, said] = isUpdate ? [updated, "updated"] : [running, "running"];
  return {
    id: service.id,
    name: service.name,
    address: `#/services/${service.id}`,
    tone,
    word,
    reason,
    part,
    whole: wanted,
    said,
  };
}

function ofFailedBackup({ id, kind, volume, node, destination, message }) {
  const isOfRepository = kind === "check" || kind === "prune";
  const host = kind === "verify" ? destination : node;
  const name = isOfRepository ? `target ${destination}` : [volume || "swarm state", host].filter(Boolean).join(" on ");
  const word = `${kind === "swarm backup" ? "backup" : kind} failed`;
  return { id, name, address: "#/volumes", tone: "bad", word, reason: message.replace(`${word}: `, "") };
}

function ofVolumeWarning(task) {
  const address = `#/services/${task.service}`;
  return { id: task.id, name: nameOf(task), address, tone: "warn", word: "data elsewhere", reason: task.volumeWarning };
}

function newsLine() {
  const [state, name, reason, progress] = [mark(), h("a"), h("span", { class: "reason" }), bar("Tasks")];
  const element = h("li", {}, state, name, progress.element, reason);
  element.update = (line) => {
    set(state, line.tone, line.word);
    text(name, line.name);
    attribute(name, "href", line.address);
    text(reason, line.reason);
    show(progress.element, line.whole !== undefined);
    if (line.whole !== undefined)
      progress.update(line.part, line.whole, `${line.part} of ${line.whole} ${line.said}`, line.tone);
  };
  return element;
}

function place(node) {
  const [state, cpu, used, there] = [mark(), bar("CPU"), bar("Memory"), squares()];
  const [name, count] = [h("a", { href: `#/nodes/${node.id}` }), h("span", { class: "dim" })];
  const loads = h("div", { class: "row" }, cpu.element, used.element);
  const element = h("li", {}, h("h3", {}, name, state, count), loads, there.element);
  element.load = (node) => {
    const load = swarm.loads.get(node.id) ?? { cpu: 0, memoryMib: 0 };
    cpu.update(load.cpu, node.nanoCpus / 1e7, processors(load.cpu));
    used.update(load.memoryMib, node.memoryBytes / 2 ** 20, memory(load.memoryMib));
  };
  element.update = (node) => {
    element.load(node);
    const tasks = (swarm.ofNode.get(node.id) ?? []).filter(isAlive);
    const word = node.state !== "ready" ? node.state : node.availability === "active" ? "" : node.availability;
    text(name, nodeName(node.id));
    set(state, node.state !== "ready" ? "bad" : word ? "warn" : "good", word || (node.leads ? "leads" : node.role));
    text(count, many(tasks.length, "task"));
    show(loads, node.state === "ready");
    const running = tasks.filter(isRunning).length;
    there.update(tasks, toneOf, `${many(tasks.length, "task")}, ${running} running`, `#/nodes/${node.id}`);
  };
  return element;
}
