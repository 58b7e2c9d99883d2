// @ts-check
// Lists all that can give a key its limits, with an admin's buttons.

/** @import { KeySettings, Layer, Override, Usage } from "./types" */
import { html } from "./dom.js";
import { isBlock } from "./file-advice.js";
import { escapeKey } from "./key-names.js";
import { LAYERS, describeExpiry, describeSettings } from "./layers.js";
import { policyLink, tag } from "./widgets.js";

/**
 * @param {KeySettings | null | undefined} settings
 * @param {string} layer
 */
export const findLayer = (settings, layer) => settings?.overrides.find((override) => override.layer === layer);

/**
 * All layers from the top down, including those that are not set, and the policy file below them.
 * @param {string} policy
 * @param {KeySettings} settings
 * @param {boolean} isAdmin
 */
export function layerList(policy, settings, isAdmin) {
  const active = findLayer(settings, "block") ? "block" : settings.limits_from;
  const entry = settings.file_override;
  const isBlockedByFile = active === "file_override" && entry && isBlock(entry);
  /** @type {(id: string, name: string, description: HTMLElement, buttons: HTMLElement[]) => HTMLElement} */
  const item = (id, name, description, buttons) =>
    html(
      "li",
      { "data-id": id, class: id === active && "source" },
      html("div", {}, html("b", {}, name), " ", id === active && tag("Active", "good")),
      description,
      isAdmin && html("div", { class: "actions" }, buttons),
    );
  const layers = /** @type {Layer[]} */ (Object.keys(LAYERS)).map((layer) => {
    const override = findLayer(settings, layer);
    const absence = layer === "block" && isBlockedByFile ? "none by an admin, but the policy file blocks the key" : "not set";
    const description = override ? describeLayer(override, settings.missing_tiers.includes(layer)) : html("div", { class: "muted" }, absence);
    return item(layer, LAYERS[layer], description, layerButtons(layer, override));
  });
  const file = entry
    ? item("file_override", "Policy file", html("div", {}, policyLink(policy), `: ${entry.limits.join(", ")} for ${escapeKey(entry.keys)}`), [])
    : item("policy", "Policy file", html("div", {}, policyLink(policy)), []);
  return html("ol", { id: "layers", "data-id": "layers", "aria-label": "Overrides and blocks, highest priority first" }, layers, file);
}

/**
 * @param {Override} override
 * @param {boolean} isTierMissing
 */
function describeLayer(override, isTierMissing) {
  return html(
    "div",
    {},
    describeSettings(override),
    isTierMissing && html("div", { class: "caption alarming" }, `The policy no longer has the tier ${override.tier}, so it is skipped.`),
    html("div", { class: "caption" }, describeExpiry(override)),
  );
}

/**
 * @param {Layer} layer
 * @param {Override | undefined} override
 */
function layerButtons(layer, override) {
  /** @type {(action: string, verb: string) => HTMLElement} */
  const button = (action, verb) => {
    const label = `${verb} the ${LAYERS[layer].toLowerCase()}`;
    return html("button", { type: "button", "aria-label": label, "data-action": action, "data-layer": layer }, `${verb}…`);
  };
  return override ? [button("set", "Change"), button("remove", "Remove")] : [button("set", "Set")];
}

/**
 * It is left out if a reset would have no effect.
 * @param {Usage | null} usage
 */
export function resetButton(usage) {
  const hasEffect = !usage || usage.block?.automatic || usage.limits.some(({ used }) => used > 0);
  return Boolean(hasEffect) && html("div", { "data-id": "reset" }, html("button", { type: "button", "data-action": "reset" }, "Reset usage…"));
}
