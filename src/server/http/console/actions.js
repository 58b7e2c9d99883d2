// @ts-check
// The admin actions on a key, each with the dialog that confirms it.
//
// A change of a layer names the override that its dialog shows, and the key's owner refuses it if
// the layer holds anything else by then. The dialog then starts again from the present state.

/** @import { Dialog } from "./dialog.js" */
/** @import { Failure, Layer, NewOverride, Override, Policy, Target } from "./types" */
import { request } from "./api.js";
import { openDialog } from "./dialog.js";
import { html } from "./dom.js";
import { NETWORK } from "./explanation.js";
import * as format from "./format.js";
import { isNetwork, keyParameters } from "./key-names.js";
import { findLayer } from "./key-settings.js";
import { LAYERS, describeExpiry, describeNote, describeSettings } from "./layers.js";
import { describeLimits, keyHeading, warning } from "./widgets.js";

/**
 * The key of an action.
 * @typedef {object} Subject
 * @property {Target} target
 * @property {string} shownKey The key as the node names it.
 * @property {(message: string) => Promise<void>} onChange Is awaited if the key may have changed.
 */

/**
 * What to do with a layer that holds a given override. `toBody` turns the entered values into the
 * layer's new content, into `null` to empty it, or into an error message.
 * @typedef {Omit<Dialog, "text" | "submit"> & {
 *   effect: string,
 *   toBody: (values: Record<string, string>) => NewOverride | null | string,
 * }} Change
 */

/** A change waits for a sync, which can take longer than the node allows a check. */
const PATIENCE = { timeout_ms: 5000 };

/** The value of the duration that keeps an override's end. */
const UNCHANGED = "unchanged";

/** @param {Layer} layer */
const nameOf = (layer) => LAYERS[layer].toLowerCase();

/** @param {string} text */
const numberOrNull = (text) => (text ? Number(text) : null);

/** @param {Subject} subject */
export function confirmReset(subject) {
  const effect = "The key gets all its permits back, and its open reservations are dropped. A pause or an automatic block also ends. You cannot undo this.";
  openDialog({
    title: "Reset this key's usage?",
    text: [...introduce(subject), html("p", {}, effect)],
    button: "Reset",
    isDestructive: true,
    async submit() {
      const { path, query } = keyParameters(subject.target);
      const response = await request("delete", "/v1/keys/{policy}", { path, query: { ...query, ...PATIENCE } });
      if (!response.ok) return reportFailure(subject, response);
      await subject.onChange("The key's usage was reset.");
      return null;
    },
  });
}

/**
 * @param {Subject} subject
 * @param {Layer} layer
 * @param {Override | undefined} seen What the page shows in that layer.
 * @param {Policy["tiers"]} tiers
 * @param {number} readAt When `seen` was read, by `performance.now()`.
 */
export function confirmChange(subject, layer, seen, tiers, readAt) {
  /** @type {(existing: Override | undefined, readAt: number) => Change} */
  const plan = (existing, readAt) => (layer === "block" ? setBlock(existing, readAt) : setOverride(layer, existing, tiers, readAt));
  openDialog(layerDialog(subject, layer, seen, plan(seen, readAt), plan));
}

/**
 * @param {Subject} subject
 * @param {Layer} layer
 * @param {Override} seen
 */
export function confirmRemoval(subject, layer, seen) {
  /** @type {Change} */
  const change = {
    title: `Remove this key's ${nameOf(layer)}?`,
    effect: "The key keeps its other settings, and its usage is not reset.",
    button: "Remove",
    isDestructive: layer !== "block",
    toBody: () => null,
  };
  const nothingLeft = { ...change, effect: "There is nothing left to remove.", button: undefined };
  openDialog(layerDialog(subject, layer, seen, change, (existing) => (existing ? change : nothingLeft)));
}

/**
 * @param {Override | undefined} existing
 * @param {number} readAt
 * @returns {Change}
 */
function setBlock(existing, readAt) {
  // An admin's block goes beside an automatic one, and does not replace it.
  const replaced = existing?.automatic ? undefined : existing;
  const isPermanent = replaced && !replaced.expires_in_ms;
  const expiry = keepExpiry(replaced, readAt);
  return {
    title: replaced ? "Replace this key's block?" : "Block this key?",
    effect: "All checks for this key will be denied. Its overrides and usage are kept, and apply again when the block ends.",
    fields: isPermanent ? ["block-fields", "replace-block-fields"] : ["block-fields"],
    choices: expiry.choices,
    values: { ...expiry.values, note: replaced?.note },
    button: "Block",
    isDestructive: true,
    toBody: ({ duration, note }) => ({ limits: ["blocked"], expires_in_ms: expiry.read(duration), note: note.trim() || undefined }),
  };
}

/**
 * @param {Layer} layer
 * @param {Override | undefined} existing
 * @param {Policy["tiers"]} tiers
 * @param {number} readAt
 * @returns {Change}
 */
function setOverride(layer, existing, tiers, readAt) {
  const fallback = layer === "temporary" ? "the permanent override or the policy file" : "the policy file";
  const expiry = keepExpiry(layer === "temporary" ? existing : undefined, readAt);
  return {
    title: `${existing ? "Replace" : "Set"} the ${nameOf(layer)}`,
    effect: `If you leave a field empty, its value comes from ${fallback}. The key's usage is not reset.`,
    fields: layer === "temporary" ? ["override-fields", "expiry-fields"] : ["override-fields"],
    choices: { ...expiry.choices, tier: tierChoices(tiers, existing?.tier) },
    values: {
      ...expiry.values,
      limits: existing?.limits?.join(", "),
      tier: existing?.tier,
      resetDay: existing?.reset_day,
      timezone: existing?.timezone,
    },
    button: "Set override",
    toBody: ({ limits, tier, duration, resetDay, timezone }) => {
      const ownLimits = tier ? "" : limits.trim();
      // The node would put that in the layer of blocks, which this dialog does not show.
      if (/\bblocked\b/i.test(ownLimits)) return "An override cannot block a key. Close this dialog, and set the block instead.";
      const settings = {
        // The node splits the list. It can tell a separator from the comma in `1,000/day`.
        limits: ownLimits ? [ownLimits] : null,
        tier: tier || null,
        reset_day: numberOrNull(resetDay),
        timezone: timezone.trim() || null,
      };
      // Going back to no tier can leave nothing to override.
      const isEmpty = Object.values(settings).every((value) => value === null);
      if (isEmpty) return existing ? null : "Fill in at least one field.";
      return { ...settings, expires_in_ms: expiry.read(duration) };
    },
  };
}

/**
 * Preselects the end of `existing`, so that changing a note or a tier does not also move that.
 * @param {Override | undefined} existing
 * @param {number} readAt
 */
function keepExpiry(existing, readAt) {
  const endsAt = readAt + (existing?.expires_in_ms ?? 0);
  // If the override has ended, the request is still valid, and is refused for that reason.
  const timeLeft = () => Math.max(1, Math.round(endsAt - performance.now()));
  const expires = Boolean(existing?.expires_in_ms);
  return {
    /** @type {Dialog["choices"]} */
    choices: expires ? { duration: [{ value: UNCHANGED, label: `Unchanged (until ${format.second(Date.now() + timeLeft())})` }] } : {},
    /** @type {Dialog["values"]} */
    values: existing ? { duration: expires ? UNCHANGED : "" } : {},
    /** @param {string} duration */
    read: (duration) => (duration === UNCHANGED ? timeLeft() : numberOrNull(duration)),
  };
}

/**
 * @param {Policy["tiers"]} tiers
 * @param {string | undefined} currentTier
 */
function tierChoices(tiers, currentTier) {
  const choices = tiers.map((tier) => ({ value: tier.name, label: `${tier.name}: ${describeLimits(tier)}` }));
  const isRemoved = currentTier && !tiers.some(({ name }) => name === currentTier);
  if (isRemoved) choices.push({ value: currentTier, label: `${currentTier}: no longer in the policy` });
  return [{ value: "", label: "No tier" }, ...choices];
}

/**
 * @param {Subject} subject
 * @param {Layer} layer
 * @param {Override | undefined} seen
 * @param {Change} change
 * @param {(existing: Override | undefined, readAt: number) => Change} replan For when `seen` turns out to be stale.
 * @returns {Dialog}
 */
function layerDialog(subject, layer, seen, { effect, toBody, ...dialog }, replan) {
  /** @type {Dialog["submit"]} */
  const submit = async (values) => {
    const body = toBody(values);
    if (typeof body === "string") return body;
    const response = await write(subject.target, layer, seen, body);
    if (response.ok) {
      await subject.onChange(response.body);
      return null;
    }
    if (response.code !== "override-changed") return reportFailure(subject, response);

    const present = await request("get", "/v1/explanations/{policy}", keyParameters(subject.target));
    const readAt = performance.now();
    await subject.onChange("");
    if (!present.ok) return response.message;
    const existing = findLayer(present.body.settings, layer);
    const next = layerDialog(subject, layer, existing, replan(existing, readAt), replan);
    const event = existing ? `was ${seen ? "changed" : "set"}` : "has expired or was removed";
    const notice = html("div", { role: "alert" }, warning(`Your change was not made, because the ${nameOf(layer)} ${event} in the meantime.`));
    return { ...next, text: [notice, ...next.text] };
  };
  return { ...dialog, text: [...introduce(subject), ...describePresent(seen), html("p", {}, effect)], submit };
}

/**
 * Sets or empties a layer, if it still holds `seen`. The body of a success is a message for the user.
 * @param {Target} target
 * @param {Layer} layer
 * @param {Override | undefined} seen
 * @param {NewOverride | null} body
 */
async function write(target, layer, seen, body) {
  // An owner that sends no tag refuses any condition, which is better than a blind change.
  const headers = seen ? { "If-Match": seen.etag ?? '"unknown"' } : { "If-None-Match": "*" };
  const { path, query } = keyParameters(target);
  if (!body) {
    const response = await request("delete", "/v1/overrides/{policy}", { path, query: { ...query, layer, ...PATIENCE }, headers });
    return response.ok ? { ...response, body: `The ${nameOf(layer)} was removed.` } : response;
  }

  // A page offers changes for a text like a range only if that very text is in use as a key.
  const putQuery = { key: target.key, key_hash: target.key_hash, ...PATIENCE };
  const response = await request("put", "/v1/overrides/{policy}", { path, query: putQuery, headers, body: { ...body, literal: true } });
  if (!response.ok) return response;
  const done = layer === "block" ? "The key was blocked." : "The override was set.";
  const hiding = response.body.hidden_by.map((upper) => `The key also has a ${nameOf(upper.layer)}, which takes priority and ${describeExpiry(upper)}.`);
  return { ...response, body: [done, ...hiding].join(" ") };
}

/**
 * Returns the message for the dialog.
 * @param {Subject} subject
 * @param {Failure} failure
 */
async function reportFailure(subject, { status, message }) {
  // A change whose response was lost may still have been made.
  const isInDoubt = status === 0 || status >= 500;
  if (!isInDoubt) return message;
  await subject.onChange("");
  return `${message} The change may still have been applied.`;
}

/** @param {Subject} subject */
function introduce({ target, shownKey }) {
  const heading = keyHeading({ policy: target.policy, key: shownKey });
  return isNetwork(shownKey) ? [heading, html("p", {}, NETWORK)] : [heading];
}

/** @param {Override | undefined} override */
function describePresent(override) {
  if (!override) return [];
  const state = html("p", {}, html("b", {}, "Now:"), ` ${describeSettings(override)}, ${describeExpiry(override)}.`);
  return [html("div", { id: "present" }, state, describeNote(override))];
}
