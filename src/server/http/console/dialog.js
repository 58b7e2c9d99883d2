// The modal dialog, for signing in and for confirming an action.

import { StaleGuard } from "./api.js";
import { byId, sentence } from "./dom.js";

const dialog = /** @type {HTMLDialogElement} */ (byId("dialog"));
const form = dialog.querySelector("form");
const guard = new StaleGuard();

/** The open dialog's `submit`, or `null` while it is running. */
let onSubmit = null;
/** Gets the focus if the action removes the button that opened the dialog. */
let container = null;

/**
 * Opens the dialog. `fields` has the ids of templates. By the name of a field, `choices` has
 * `{ value, label }`s to put at the top of a list, and `values` has initial values.
 *
 * `submit` receives the entered values. It resolves to an error message, which keeps the dialog
 * open, or to nothing.
 */
export function openDialog({ title, text, fields = [], choices = {}, values = {}, button, isDestructive = false, submit }) {
  const templates = /** @type {HTMLTemplateElement[]} */ (fields.map(byId));
  byId("dialog-title").textContent = title;
  byId("dialog-text").replaceChildren(...text);
  byId("dialog-fields").replaceChildren(...templates.map(({ content }) => content.cloneNode(true)));
  byId("dialog-error").replaceChildren();
  byId("dialog-submit").textContent = button;
  byId("dialog-submit").className = isDestructive ? "primary danger" : "primary";
  for (const [name, list] of Object.entries(choices)) {
    form.elements[name].prepend(...list.map(({ value, label }) => new Option(label, value)));
  }
  for (const [name, value] of Object.entries(values)) form.elements[name].value = value ?? "";
  guard.invalidate();
  onSubmit = submit;
  container = document.activeElement.closest("[tabindex]");
  dialog.showModal();
}

export function closeDialog() {
  if (!dialog.open) return;
  dialog.close();
  if (!document.activeElement.closest(".top, main")) container?.focus({ preventScroll: true });
  // They may hold a token or a key.
  for (const id of ["dialog-text", "dialog-fields", "dialog-error"]) byId(id).replaceChildren();
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const submit = onSubmit;
  if (!submit) return;
  onSubmit = null;
  form.ariaBusy = "true";
  const isStale = guard.watch();
  const error = await submit(Object.fromEntries(new FormData(form)));
  form.ariaBusy = null;
  // The user may have moved on to another dialog.
  if (isStale() || !dialog.open) return;
  onSubmit = submit;
  if (error) byId("dialog-error").replaceChildren(...sentence(error));
  else closeDialog();
});

byId("dialog-cancel").addEventListener("click", closeDialog);
dialog.addEventListener("cancel", closeDialog);
