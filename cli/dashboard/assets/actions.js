// What can be done from here, where the dashboard was started to allow it.
import { h, show, text } from "./dom.js";
import { asKnown, swarm } from "./feed.js";
import { many } from "./words.js";

/** Buttons by name, when each is of use, and what it does. Their line shows its error, or the warnings that it returns. */
export function buttons(all) {
  let line;
  const said = h("span", { class: "wrong", role: "alert" });
  const made = all.map(([name, , act]) => {
    const press = async () => {
      text(said, "");
      button.disabled = true;
      try {
        const warnings = await act(line);
        if (warnings?.length) text(said, `Warning: ${warnings.join("; ")}`);
      } catch (error) {
        text(said, error.message);
      }
      button.disabled = false;
      // What is disabled meanwhile loses it.
      if (document.activeElement === document.body) button.focus();
    };
    const button = h("button", { type: "button", on: { click: press } }, name);
    return button;
  });
  const element = h("div", { class: "actions" }, said, made);
  const update = (now) => {
    line = now;
    made.forEach((button, at) => show(button, all[at][1](now)));
  };
  return { element: swarm.about.mayChange ? element : undefined, update };
}

async function post(address, body = {}) {
  const answer = await fetch(asKnown(address), {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(body),
  });
  if (answer.ok) return answer;
  const said = await answer.text();
  let message = said;
  try {
    message = JSON.parse(said).message;
  } catch {
    // It is in words already.
  }
  throw new Error(message || `The dashboard answers with status ${answer.status}.`);
}

/** Asks before something is done; what the answer is where `field` is asked for, too. */
function ask(title, words, yes, field) {
  const dialog = document.getElementById("ask");
  const [heading, line, strong] = [
    dialog.querySelector("h2"),
    dialog.querySelector("p"),
    dialog.querySelector(".strong"),
  ];
  text(heading, title);
  text(strong, yes);
  line.said = undefined;
  line.replaceChildren(...(field ? [h("label", {}, words, " ", field)] : [words]));
  dialog.returnValue = "no";
  dialog.showModal();
  (field ?? strong).focus();
  field?.select();
  return new Promise((resolve) =>
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true }),
  );
}

export async function scale(service) {
  const field = h("input", { type: "number", min: 0, max: 100000, required: true, value: service.replicas });
  // Enter means what is asked, not the first button.
  field.addEventListener("keydown", (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault();
    if (field.reportValidity()) document.getElementById("ask").close("yes");
  });
  if (!(await ask(`Scale ${service.name}`, "Tasks", "Scale", field)) || field.value === "") return;
  await post(`/services/${service.id}/scale`, { replicas: Number(field.value) });
}

export async function replaceTasks(service) {
  const words = "Each task is replaced by a new one, as an update does it.";
  if (await ask(`Replace the tasks of ${service.name}?`, words, "Replace them"))
    await post(`/services/${service.id}/restart`);
}

export async function step(service, name) {
  const isBack = name === "roll_back";
  const words = isBack ? "The service returns to its previous spec." : "The rest of its tasks are updated, too.";
  const title = isBack ? `Roll back ${service.name}?` : `Promote the canary of ${service.name}?`;
  if (!(await ask(title, words, isBack ? "Roll back" : "Promote"))) return [];
  const answer = await post(`/services/${service.id}/step`, { step: name });
  return (await answer.json()).warnings;
}

export async function availabilityOf(node, availability) {
  const tasks = (swarm.ofNode.get(node.id) ?? []).filter((task) => task.state === "running").length;
  if (
    availability === "drain" &&
    !(await ask(
      `Drain ${node.name}?`,
      `Its ${many(tasks, "running task")} are started elsewhere, and stopped here.`,
      "Drain",
    ))
  )
    return;
  await post(`/nodes/${node.id}/availability`, { availability });
}
