// @ts-check
// Shows the node's explanation of a key: when its next check would be allowed, and its usage.

/** @import { Explanation, KeySettings, NextCheck, Policy, Usage } from "./types" */
import { toSentence } from "./api.js";
import { describeCause } from "./denials.js";
import { html } from "./dom.js";
import { describeFileBlock } from "./file-advice.js";
import * as format from "./format.js";
import { isNetwork } from "./key-names.js";
import { describeExpiry, describeNote } from "./layers.js";
import { meter } from "./meter.js";
import { SHADOW_MODE, errorMessage, tag } from "./widgets.js";

export const NETWORK = "All addresses of this IPv6 network count as one key.";

/**
 * The tags beside the key's name.
 * @param {Explanation} explanation
 * @param {Policy | undefined} policy
 */
export function keyTags({ usage, settings, next_check }, policy) {
  return usage ? [tierTag(usage, settings, policy), verdictTag(usage, next_check)] : [];
}

/**
 * @param {Usage} usage
 * @param {KeySettings | null} settings
 * @param {Policy | undefined} policy
 */
function tierTag({ tier, limits }, settings, policy) {
  if (tier) return tag(`tier ${tier}`);
  if (limits.length === 0) return false;
  // Custom limits hide a tier that is set below them, so "no tier" could be untrue.
  if (settings && settings.limits_from !== "policy" && settings.limits_from !== "unknown") return tag("custom limits");
  return Boolean(settings && policy?.tiers.length) && tag("no tier");
}

/**
 * @param {Usage} usage
 * @param {NextCheck | null} next
 */
function verdictTag({ limits, block }, next) {
  /** @type {(tone: string, text: string) => HTMLElement} */
  const verdict = (tone, text) => html("span", { id: "verdict", class: `tag ${tone}` }, text);
  if (block) return verdict("bad", "blocked");
  if (limits.length === 0) return verdict("good", "unlimited");
  return next?.cause?.type === "limit" && verdict("warn", "limit reached");
}

/**
 * @param {Explanation} explanation
 * @param {Policy | undefined} policy
 */
export function describeKey({ key, next_check, unknown_because, usage, settings }, policy) {
  const limits = usage?.limits ?? [];
  const blockingEntry = next_check?.cause?.type === "policy_block" && settings?.limits_from === "file_override" && settings.file_override;
  return [
    isNetwork(key) && html("p", { class: "muted" }, NETWORK),
    next_check && html("p", { id: "next-check" }, describeNextCheck(next_check)),
    unknown_because && errorMessage(toSentence(unknown_because)),
    usage?.block && html("p", {}, `All checks for this key are denied. The block ${describeExpiry(usage.block)}.`),
    describeNote(settings?.overrides.find(({ layer }) => layer === "block")),
    ...(blockingEntry ? describeFileBlock(blockingEntry) : []),
    policy?.shadow && html("p", { class: "muted" }, SHADOW_MODE),
    limits.some(({ used, limit }) => used > limit) &&
      html("p", { class: "muted" }, "This key has used more than its limit. That can happen if the limit was lowered, or if a cost was charged after the work was done."),
    limits.length > 0 && html("div", { class: "meters" }, limits.map(meter)),
  ];
}

/** @param {NextCheck} next */
function describeNextCheck({ allowed, allowed_in_ms, is_hint, cause }) {
  if (allowed) return "The next check will be allowed.";
  const reason = cause ? describeCause(cause) : "Denied";
  if (allowed_in_ms === null) return html("b", {}, `${reason}.`);
  // The node's time is then only a hint of when to ask again.
  const waitsForWork = cause?.reserved || cause?.limit?.endsWith("concurrent");
  if (waitsForWork) return `${reason}. The next check can be allowed as soon as one of the key's open reservations ends.`;
  if (is_hint) return `${reason}. In ${format.wait(allowed_in_ms)}, the key's temporary override will have ended, and its other limits decide.`;
  const time = format.second(Date.now() + allowed_in_ms + 999);
  return [`${reason}. `, html("b", {}, `The next check will be allowed in ${format.wait(allowed_in_ms)}`), `, on ${time}.`];
}
