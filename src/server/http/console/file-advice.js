// @ts-check
// Says what to change in the policy file, for what no button of the console can do.

/** @import { Explanation, FileOverride, OtherKeys } from "./types" */
import { html, sentence } from "./dom.js";
import { escapeKey } from "./key-names.js";
import { keyLink } from "./widgets.js";

const HOW_TO_APPLY =
  "If the nodes follow your `limits.toml`, as with `tools/dev`, save it there. Otherwise run `ratelimitctl policy show > limits.toml`, edit that file, and run `ratelimitctl policy apply limits.toml`.";

/** @param {FileOverride} entry */
export const isBlock = ({ limits }) => limits.includes("blocked");

/** @param {string} text */
const paragraph = (text) => html("p", {}, text);

const howToApply = () => html("p", { class: "muted" }, sentence(HOW_TO_APPLY));

/** @param {FileOverride} entry */
function lines({ table, line }) {
  return html("div", { class: "file-lines" }, html("code", {}, table), html("code", {}, line ?? "(the line with this secret key)"));
}

/**
 * For a key that `entry` blocks.
 * @param {FileOverride} entry
 */
export function describeFileBlock(entry) {
  return [paragraph("This line of the policy file blocks the key. To unblock all keys that it matches, remove it:"), lines(entry), howToApply()];
}

/**
 * For a text that is evidently not meant as one key.
 * @param {OtherKeys} meant
 * @param {Explanation} explanation
 */
export function describeOtherKeys({ block_with, address }, { policy, settings }) {
  if (address) return [html("p", {}, "Checks count this address under another spelling:"), keyLink({ policy, key: address })];
  if (!block_with) {
    return [paragraph("This does not look like one key. Look up a single key, a range such as 192.0.2.0/24, or a prefix such as trial-*.")];
  }

  const subject = block_with.keys.endsWith("*") ? "a prefix" : "a range of addresses";
  const introduction = `This is ${subject}. Each of its keys is counted on its own, and only the policy file can block or limit them all.`;
  return [paragraph(introduction), ...describeEdit(block_with, settings?.file_override), howToApply()];
}

/**
 * @param {FileOverride} block The entry that would block the keys.
 * @param {FileOverride | null | undefined} existing The entry that matches them now.
 */
function describeEdit(block, existing) {
  if (!existing) return [paragraph("To block them, add this line to its table in the policy file. Add the header only if the file has no such table yet."), lines(block)];
  if (isBlock(existing)) {
    return [paragraph(`The policy file blocks ${escapeKey(existing.keys)}. To unblock those keys, remove this line:`), lines(existing)];
  }
  const edit = existing.keys === block.keys ? "replace that line with this one" : "add this line";
  return [paragraph("This line of the policy file gives them their limits:"), lines(existing), paragraph(`To block them, ${edit}:`), lines(block)];
}
