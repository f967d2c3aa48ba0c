// A task's page, and tables of tasks.
import { h } from "./dom.js";
import { nodeName, serviceName, swarm, taskName } from "./feed.js";
import { logs, removed } from "./logs.js";
import { facts, heading, tabs } from "./parts.js";
import { shell } from "./shell.js";
import { taskState } from "./status.js";
import { numberColumn, stateColumn, table, textColumn } from "./table.js";
import { ago } from "./words.js";

/** @param {Column<Task>} owner The column of the node or of the service. @returns {Widget<Task[]>} */
export const taskTable = (owner) =>
  table({
    name: "Tasks",
    columns: [
      textColumn("Task", taskName),
      stateColumn(taskState),
      numberColumn("Since", (task) => task.since, ago),
      owner,
      textColumn("Image", (task) => task.image),
      { title: "Message", kind: "wide", text: (task) => task.trouble },
    ],
    address: (task) => `#/tasks/${task.id}`,
    empty: "No tasks.",
  });

/** @param {string} id @param {string} [tab] @returns {View} */
export function task(id, tab) {
  const initial = swarm.tasks.get(id);
  if (!initial) return removed("task", id, ["Services", "#/services"]);
  const [title, up] = [taskName(initial), `#/services/${initial.service}`];
  const [head, details] = [heading([serviceName(initial.service), up], title), facts()];
  const panel = tabs(`#/tasks/${id}`, tab, {
    Logs: () => logs("task", id),
    ...(swarm.about.mayChange && { Shell: () => shell(id) }),
  });
  const update = () => {
    const task = swarm.tasks.get(id);
    if (!task) return head.update(["idle", "removed"]);
    head.update(taskState(task));
    details.update([
      ["Message", task.trouble],
      ["Node", nodeName(task.node), `#/nodes/${task.node}`],
      ["Image", task.image],
      ["Since", ago(task.since)],
      ["ID", id],
    ]);
  };
  return {
    element: h("div", {}, head.element, details.element, panel.elements),
    update,
    close: panel.close,
    title,
    up,
  };
}
