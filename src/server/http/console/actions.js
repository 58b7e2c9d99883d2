// The admin actions on a key. An action has the settings of the dialog that confirms it, and `send`
// turns the entered values into a request. That may have its own `done`, the message after success.

import { keyPath, request } from "./api.js";
import { openDialog } from "./dialog.js";
import { html, sentence } from "./dom.js";
import * as format from "./format.js";
import { LAYERS, describeExpiry, describeSettings } from "./layers.js";
import { describeLimits, keyHeading } from "./widgets.js";

const numberOrNull = (text) => (text ? Number(text) : null);

export const RESET = {
  title: "Reset this key's counts?",
  effect: "It gets all its permits back, its open reservations are dropped, and a block by `block_for` ends. This cannot be undone.",
  button: "Reset",
  isDestructive: true,
  send: () => ({ method: "DELETE", resource: "keys" }),
  done: "The counts were reset.",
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
    effect: "All its checks will be denied. It keeps its overrides and its usage for when the block ends.",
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
  const replaced = existing ? `This replaces the current one (${describeSettings(existing)}). ` : "";
  const expiry = keepExpiry(layer === "temporary" ? existing : undefined);
  return {
    title: `Set the ${name}`,
    effect: `${replaced}What you leave empty comes from the layers below. The key keeps its usage.`,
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
      if (isEmpty) return { method: "DELETE", resource: "overrides", layer, done: `The key has no ${name} now.` };
      return { method: "PUT", resource: "overrides", body: { ...settings, expires_in_ms: numberOrNull(duration) } };
    },
    done: "The override was set.",
  };
}

/** Preselects the expiry of `existing`, so that changing a note or a tier does not also change that. */
function keepExpiry(existing) {
  if (!existing) return { choices: {}, values: {} };
  const timeLeft = existing.expires_in_ms;
  const choices = timeLeft ? [{ value: timeLeft, label: `The time left (${format.duration(timeLeft)})` }] : [];
  return { choices: { duration: choices }, values: { duration: timeLeft } };
}

function tierChoices({ tiers }, currentTier) {
  const choices = tiers.map((tier) => ({ value: tier.name, label: `${tier.name}: ${describeLimits(tier)}` }));
  const isRemoved = currentTier && !tiers.some(({ name }) => name === currentTier);
  if (isRemoved) choices.push({ value: currentTier, label: `${currentTier}: no longer in the policy` });
  return [{ value: "", label: "No tier" }, ...choices];
}

/** The request names the layer, so that repeating it cannot lift the one below. */
export function liftLayer(override) {
  const { layer } = override;
  const name = LAYERS[layer].toLowerCase();
  return {
    title: `Lift this key's ${name}?`,
    effect: `Only this layer (${describeSettings(override)}) is lifted. The key keeps its other layers and its usage.`,
    button: "Lift",
    isDestructive: layer !== "block",
    send: () => ({ method: "DELETE", resource: "overrides", layer }),
    done: `The ${name} was lifted.`,
  };
}

function describeHiding(override) {
  return `The ${LAYERS[override.layer].toLowerCase()} hides the change, and ${describeExpiry(override)}.`;
}

/** Asks before it acts on `target`. If the key may have changed, it awaits `onChange(message)`. */
export function confirmAction(target, { effect, send, done, ...dialog }, onChange) {
  const submit = async (values) => {
    const { method, resource, layer, body, done: message = done } = send(values);
    const response = await request(keyPath(resource, target, layer), { method, body });
    if (response.ok) {
      const hiddenBy = response.body?.hidden_by ?? [];
      await onChange([message, ...hiddenBy.map(describeHiding)].join(" "));
      return null;
    }
    // A change whose response was lost may still have been made.
    const isInDoubt = response.status === 0 || response.status >= 500;
    if (!isInDoubt) return response.message;
    const error = `${response.message} The change may have been made.`;
    await onChange(error);
    return error;
  };
  openDialog({ ...dialog, text: [keyHeading(target), html("p", {}, sentence(effect))], submit });
}
