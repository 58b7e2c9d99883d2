// The admin actions on a key. An action has the settings of the dialog that confirms it, and `send`
// turns the entered values into a request. That may have its own `done`, the message after success.

import { keyPath, literalKeyPath, request } from "./api.js";
import { openDialog } from "./dialog.js";
import { html, sentence } from "./dom.js";
import * as format from "./format.js";
import { LAYERS, describeExpiry, describeSettings } from "./layers.js";
import { describeLimits, keyHeading } from "./widgets.js";

const numberOrNull = (text) => (text ? Number(text) : null);

export const RESET = {
  title: "Reset this key's usage?",
  effect: "The key gets all its permits back, and its open reservations are dropped. A pause or an automatic block also ends. You cannot undo this.",
  button: "Reset",
  isDestructive: true,
  send: () => ({ method: "DELETE", resource: "keys" }),
  done: "The key's usage was reset.",
};

/** `existing` is the override that the layer has now, if any. `policy` has the tiers. */
export function setLayer(layer, existing, policy) {
  // An admin's block goes beside an automatic one, and does not replace it.
  if (layer === "block") return setBlock(existing?.automatic ? undefined : existing);
  return setOverride(layer, existing, policy);
}

function setBlock(existing) {
  const expiry = keepExpiry(existing);
  return {
    title: "Block this key?",
    effect: "All checks for this key will be denied. Its overrides and usage are kept, and apply again when the block ends.",
    fields: ["block-fields"],
    choices: expiry.choices,
    values: { ...expiry.values, note: existing?.note },
    button: "Block",
    isDestructive: true,
    send: ({ duration, note }) => ({
      method: "PUT",
      resource: "overrides",
      body: { limits: ["blocked"], expires_in_ms: numberOrNull(duration), note: note.trim() || undefined },
    }),
    done: "The key was blocked.",
  };
}

function setOverride(layer, existing, policy) {
  const name = LAYERS[layer].toLowerCase();
  const replaced = existing ? `This replaces the current ${name} (${describeSettings(existing)}). ` : "";
  const fallback = layer === "temporary" ? "the permanent override or the policy file" : "the policy file";
  const expiry = keepExpiry(layer === "temporary" ? existing : undefined);
  return {
    title: `Set the ${name}`,
    effect: `${replaced}If you leave a field empty, its value comes from ${fallback}. The key's usage is not reset.`,
    fields: layer === "temporary" ? ["override-fields", "expiry-fields"] : ["override-fields"],
    choices: { ...expiry.choices, tier: tierChoices(policy, existing?.tier) },
    values: {
      ...expiry.values,
      limits: existing?.limits?.join(", "),
      tier: existing?.tier,
      resetDay: existing?.reset_day,
      timezone: existing?.timezone,
    },
    button: "Set override",
    send: ({ limits, tier, duration, resetDay, timezone }) => {
      const settings = {
        // The node splits the list. It can tell a separator from the comma in `1,000/day`.
        limits: !tier && limits.trim() ? [limits.trim()] : null,
        tier: tier || null,
        reset_day: numberOrNull(resetDay),
        timezone: timezone.trim() || null,
      };
      // Going back to no tier can leave nothing to override.
      const isEmpty = Object.values(settings).every((value) => value === null);
      if (isEmpty) return { method: "DELETE", resource: "overrides", layer, done: `All fields were empty, so the key now has no ${name}.` };
      return { method: "PUT", resource: "overrides", body: { ...settings, expires_in_ms: numberOrNull(duration) } };
    },
    done: "The override was set.",
  };
}

/** Preselects the expiry of `existing`, so that changing a note or a tier does not also change that. */
function keepExpiry(existing) {
  if (!existing) return { choices: {}, values: {} };
  const timeLeft = existing.expires_in_ms;
  const choices = timeLeft ? [{ value: timeLeft, label: `Unchanged (${format.duration(timeLeft)} left)` }] : [];
  return { choices: { duration: choices }, values: { duration: timeLeft } };
}

function tierChoices({ tiers }, currentTier) {
  const choices = tiers.map((tier) => ({ value: tier.name, label: `${tier.name}: ${describeLimits(tier)}` }));
  const isRemoved = currentTier && !tiers.some(({ name }) => name === currentTier);
  if (isRemoved) choices.push({ value: currentTier, label: `${currentTier}: no longer in the policy` });
  return [{ value: "", label: "No tier" }, ...choices];
}

/** The request names the layer, so that repeating it cannot remove the one below. */
export function removeLayer(override) {
  const { layer } = override;
  const name = LAYERS[layer].toLowerCase();
  return {
    title: `Remove this key's ${name}?`,
    effect: `This removes the ${name} (${describeSettings(override)}). The key keeps its other settings, and its usage is not reset.`,
    button: "Remove",
    isDestructive: layer !== "block",
    send: () => ({ method: "DELETE", resource: "overrides", layer }),
    done: `The ${name} was removed.`,
  };
}

function describeHiding(override) {
  return `The key also has a ${LAYERS[override.layer].toLowerCase()}, which takes priority and ${describeExpiry(override)}.`;
}

/** Asks before it acts on `target`. If the key may have changed, it awaits `onChange(message)`. */
export function confirmAction(target, action, onChange) {
  const { effect, send, done, ...dialog } = action;
  const submit = async (values) => {
    const { method, resource, layer, body, done: message = done } = send(values);
    const pathOf = method === "DELETE" ? literalKeyPath : keyPath;
    const response = await request(pathOf(resource, target, layer), { method, body });
    if (response.ok) {
      const hiddenBy = response.body?.hidden_by ?? [];
      await onChange([message, ...hiddenBy.map(describeHiding)].join(" "));
      return null;
    }
    // A change whose response was lost may still have been made.
    const isInDoubt = response.status === 0 || response.status >= 500;
    if (!isInDoubt) return response.message;
    const error = `${response.message} The change may still have been applied.`;
    await onChange(error);
    return error;
  };
  openDialog({ ...dialog, text: [keyHeading(target), html("p", {}, sentence(effect))], submit });
}
