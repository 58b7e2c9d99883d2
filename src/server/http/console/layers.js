// @ts-check
// Describes the layers of a key's settings.

/** @import { Override } from "./types" */
import { html } from "./dom.js";
import * as format from "./format.js";

/** The name of each layer, from the top down. */
export const LAYERS = {
  block: "Block",
  temporary: "Temporary override",
  permanent: "Permanent override",
};

/**
 * What one layer sets, such as `tier pro; monthly reset on day 15`.
 * @param {Override} override
 */
export function describeSettings({ layer, automatic, limits, tier, reset_day, timezone }) {
  if (layer === "block") return automatic ? "blocked automatically or paused" : "blocked by an admin";
  const parts = [
    tier ? `tier ${tier}` : limits?.join(", "),
    reset_day && `monthly reset on day ${reset_day}`,
    timezone && `time zone ${timezone}`,
  ];
  return parts.filter(Boolean).join("; ");
}

/**
 * The note of a block as an element, or `null` if there is no such block or note.
 * @param {Override | undefined} override
 */
export function describeNote(override) {
  if (!override?.note) return null;
  return html("p", { class: "block-note" }, html("b", {}, "Note:"), " ", html("bdi", {}, override.note));
}

/** @param {{ expires_in_ms?: number }} expiring */
export function describeExpiry({ expires_in_ms }) {
  return Number.isFinite(expires_in_ms) ? `expires in ${format.duration(expires_in_ms)}` : "does not expire";
}
