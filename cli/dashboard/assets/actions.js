// Buttons that change the swarm, if the dashboard runs with --allow-changes.
import { find, h, show, text } from "./dom.js";
import { isRunning, swarm, tasksOn } from "./feed.js";
import { messageOf, request } from "./http.js";
import { many } from "./words.js";

/**
 * `run` may return warnings.
 * @template T
 * @typedef {[label: string, applies: (object: T) => boolean, run: (object: T) => Promise<string[] | void>]} Action
 */

/** @template T @param {Action<T>[]} actions */
export function buttons(actions) {
  /** @type {T} */
  let current;
  const message = h("span", { class: "wrong", role: "alert" });
  const elements = actions.map(([label, , run]) => {
    const click = async () => {
      text(message, "");
      button.disabled = true;
      try {
        const warnings = await run(current);
        if (warnings?.length) text(message, `Warning: ${warnings.join("; ")}`);
      } catch (error) {
        text(message, messageOf(error));
      }
      button.disabled = false;
      // A disabled button loses the focus.
      if (document.activeElement === document.body) button.focus();
    };
    const button = h("button", { type: "button", on: { click } }, label);
    return button;
  });
  /** @param {T} object */
  const update = (object) => {
    current = object;
    actions.forEach(([, applies], index) => show(elements[index], applies(object)));
  };
  return { element: swarm.about.mayChange ? h("div", { class: "actions" }, message, elements) : undefined, update };
}

/** @param {string} address */
const post = (address, body = {}) =>
  request(address, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });

/**
 * Asks for confirmation. With a `field`, `message` is its label.
 * @param {string} title
 * @param {string} message
 * @param {string} verb
 * @param {HTMLInputElement} [field]
 * @returns {Promise<boolean>}
 */
function ask(title, message, verb, field) {
  const [dialog, button] = [find("#ask", HTMLDialogElement), find("#ask .strong", HTMLElement)];
  text(find("#ask h2", HTMLElement), title);
  text(button, verb);
  find("#ask p", HTMLElement).replaceChildren(field ? h("label", {}, message, " ", field) : message);
  // Enter would otherwise press the first button, which is Cancel.
  field?.addEventListener("keydown", (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault();
    if (field.reportValidity()) dialog.close("yes");
  });
  dialog.returnValue = "no";
  dialog.showModal();
  (field ?? button).focus();
  field?.select();
  return new Promise((resolve) =>
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true }),
  );
}

/** @param {Service} service */
export async function scale(service) {
  const field = h("input", { type: "number", min: 0, max: 100000, required: true, value: service.replicas });
  if (!(await ask(`Scale ${service.name}`, "Replicas", "Scale", field)) || field.value === "") return;
  await post(`/services/${service.id}/scale`, { replicas: Number(field.value) });
}

/** @param {Service} service */
export async function replaceTasks(service) {
  if (await ask(`Replace the tasks of ${service.name}?`, "A rolling update replaces every task.", "Replace"))
    await post(`/services/${service.id}/restart`);
}

/** @param {Service} service @param {"promote" | "roll_back"} name @returns {Promise<string[]>} */
export async function step(service, name) {
  const confirmation =
    name === "roll_back"
      ? ask(`Roll back ${service.name}?`, "The service returns to its previous spec.", "Roll back")
      : ask(`Promote the canary of ${service.name}?`, "The remaining tasks will be updated.", "Promote");
  if (!(await confirmation)) return [];
  const response = await post(`/services/${service.id}/step`, { step: name });
  return (await response.json()).warnings;
}

/** @param {SwarmNode} node @param {string} availability */
export async function setAvailability(node, availability) {
  const tasks = many(tasksOn(node.id).filter(isRunning).length, "running task");
  const message = `Its ${tasks} will stop, and will be rescheduled on other nodes where possible.`;
  if (availability === "drain" && !(await ask(`Drain ${node.name}?`, message, "Drain"))) return;
  await post(`/nodes/${node.id}/availability`, { availability });
}
