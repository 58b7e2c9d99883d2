// @ts-check
// The modal dialog, for signing in and for confirming an action.

import { StaleGuard } from "./api.js";
import { byId, inputOf, sentence } from "./dom.js";

const dialog = /** @type {HTMLDialogElement} */ (byId("dialog"));
const form = /** @type {HTMLFormElement} */ (dialog.querySelector("form"));
const guard = new StaleGuard();

/**
 * @typedef {object} Dialog
 * @property {string} title
 * @property {Node[]} text
 * @property {string[]} [fields] The ids of templates.
 * @property {Record<string, { value: string, label: string }[]>} [choices] For the top of a field's list.
 * @property {Record<string, string | number | undefined>} [values] The fields' initial values.
 * @property {string} [button] Without it, the dialog can only be closed.
 * @property {boolean} [isDestructive]
 * @property {(values: Record<string, string>) => Promise<string | Dialog | null>} [submit]
 *   Resolves to an error message, to a dialog that takes this one's place, or to `null` to close it.
 */

/**
 * The open dialog's `submit`, unless that is running.
 * @type {Dialog["submit"]}
 */
let onSubmit;
/**
 * Gets the focus if the action removes the button that opened the dialog.
 * @type {HTMLElement | null | undefined}
 */
let container;

/** @param {Dialog} content */
export function openDialog(content) {
  fill(content);
  container = document.activeElement?.closest("[tabindex]");
  dialog.showModal();
}

/** @param {Dialog} content */
function fill({ title, text, fields = [], choices = {}, values = {}, button, isDestructive = false, submit }) {
  const templates = /** @type {HTMLTemplateElement[]} */ (fields.map(byId));
  byId("dialog-title").textContent = title;
  byId("dialog-text").replaceChildren(...text);
  byId("dialog-fields").replaceChildren(...templates.map(({ content }) => content.cloneNode(true)));
  byId("dialog-error").replaceChildren();
  byId("dialog-cancel").textContent = button ? "Cancel" : "Close";
  byId("dialog-submit").hidden = !button;
  byId("dialog-submit").textContent = button ?? "";
  byId("dialog-submit").className = isDestructive ? "primary danger" : "primary";
  for (const [name, list] of Object.entries(choices)) {
    inputOf(form, name).prepend(...list.map(({ value, label }) => new Option(label, value)));
  }
  for (const [name, value] of Object.entries(values)) inputOf(form, name).value = String(value ?? "");
  guard.invalidate();
  onSubmit = submit;
}

export function closeDialog() {
  if (!dialog.open) return;
  dialog.close();
  if (!document.activeElement?.closest(".top, main")) container?.focus({ preventScroll: true });
  // They may hold a token or a key.
  for (const id of ["dialog-text", "dialog-fields", "dialog-error"]) byId(id).replaceChildren();
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const submit = onSubmit;
  if (!submit) return;
  onSubmit = undefined;
  form.ariaBusy = "true";
  const isStale = guard.watch();
  const entries = [...new FormData(form)].map(([name, value]) => [name, String(value)]);
  const outcome = await submit(Object.fromEntries(entries));
  form.ariaBusy = null;
  // The user may have moved on to another dialog.
  if (isStale() || !dialog.open) return;
  onSubmit = submit;
  if (outcome === null) {
    closeDialog();
  } else if (typeof outcome === "string") {
    byId("dialog-error").replaceChildren(...sentence(outcome));
  } else {
    fill(outcome);
    // A second press of Enter must not confirm what the user has not read yet.
    byId("dialog-cancel").focus();
  }
});

byId("dialog-cancel").addEventListener("click", closeDialog);
dialog.addEventListener("cancel", closeDialog);
