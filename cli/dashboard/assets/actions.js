// Buttons that change the swarm, if the dashboard runs with --allow-changes. Each shows the engine's plan first, and then its result.
import { find, h, prose, show, text } from "./dom.js";
import { swarm } from "./feed.js";
import { messageOf, request } from "./http.js";
import { notices } from "./parts.js";
import { renderSteps } from "./spec.js";

/**
 * @template T
 * @typedef {[label: string, applies: (object: T) => boolean, run: (object: T) => void]} Action
 */

/** @template T @param {Action<T>[]} actions */
export function buttons(actions) {
  /** @type {T} */
  let current;
  const elements = actions.map(([label, , run]) =>
    h("button", { type: "button", hidden: true, on: { click: () => run(current) } }, label),
  );
  /** @param {T} object */
  const update = (object) => {
    current = object;
    actions.forEach(([, applies], index) => show(elements[index], applies(object)));
  };
  return { element: swarm.about.mayChange ? h("div", { class: "actions" }, elements) : undefined, update };
}

/** @param {string} address @param {Change} change @returns {Promise<Plan>} */
async function post(address, change) {
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(change) };
  return (await request(address, options)).json();
}

/** A plan or a result. @param {Plan} plan */
function renderPlan({ lines, steps, warnings, failure }) {
  const list = notices();
  list.update(warnings ?? []);
  const texts = lines.map((line) => prose(h("p"), line));
  if (failure) texts.push(prose(h("p", { class: "wrong" }), failure));
  return [...texts, list.element, ...renderSteps(steps ?? [])];
}

/**
 * Shows the plan of a change, and applies the change if the user agrees.
 * @param {string} verb
 * @param {string} name The name of the object.
 * @param {Change} change
 * @param {HTMLInputElement} [replicas] The plan follows this field.
 */
export function propose(verb, name, change, replicas) {
  const dialog = find("#ask", HTMLDialogElement);
  const [output, cancel] = [h("div", { role: "status" }), h("button", { type: "button" }, "Cancel")];
  const confirm = h("button", { class: "strong" }, verb);
  const form = h(
    "form",
    {},
    h("h2", { id: "ask-title" }, `${verb}: ${name}`),
    replicas && h("p", {}, h("label", {}, "Replicas ", replicas)),
    output,
    h("div", { class: "row end" }, cancel, confirm),
  );
  /** Shows an answer, unless the change has been edited since. @param {string} address @param {string} activity */
  const send = async (address, activity) => {
    const sent = change;
    confirm.disabled = true;
    output.replaceChildren(h("p", {}, activity));
    try {
      const answer = await post(address, sent);
      if (sent !== change) return undefined;
      output.replaceChildren(...renderPlan(answer));
      return answer;
    } catch (error) {
      if (sent === change) output.replaceChildren(prose(h("p", { class: "wrong" }), messageOf(error)));
      return undefined;
    }
  };
  const showPlan = async () => {
    change = { ...change, replicas: replicas && Number(replicas.value) };
    if (replicas && !replicas.checkValidity()) {
      confirm.disabled = true;
      return output.replaceChildren(h("p", { class: "wrong" }, replicas.validationMessage));
    }
    const plan = await send("/plan", "Planning…");
    if (!plan) return;
    change.digest = plan.digest;
    confirm.disabled = Boolean(plan.steps?.some((step) => step.refused));
  };
  replicas?.addEventListener("input", showPlan);
  cancel.addEventListener("click", () => dialog.close());
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    show(confirm, false);
    if (replicas) replicas.disabled = true;
    text(cancel, "Close");
    cancel.focus();
    send("/apply", "Working…");
  });
  dialog.replaceChildren(form);
  dialog.showModal();
  replicas?.select();
  showPlan();
}

/** @param {Service} service */
export function scale({ id, name, replicas }) {
  const field = h("input", { type: "number", min: 0, max: 100000, required: true, value: replicas });
  propose("Scale", name, { id, action: "scale" }, field);
}

/**
 * A stack's services return together, to a release. Without `to`, the engine chooses that.
 * @param {string} stack
 * @param {Service} [service]
 * @param {number} [to]
 */
export function rollBack(stack, service, to) {
  if (stack) propose("Roll back", `stack ${stack}`, { id: stack, action: "roll_back_stack", to });
  else if (service) propose("Roll back", service.name, { id: service.id, action: "roll_back" });
}
