// @ts-check
// Shows how much of one limit a key has used.

/** @import { LimitUsage } from "./types" */
import { bar, html } from "./dom.js";
import * as format from "./format.js";

/** From this share on, a key is near its limit. */
export const NEAR_SHARE = 0.8;

/** @param {number} share */
export function toneOf(share) {
  if (share >= 1) return "bad";
  return share >= NEAR_SHARE ? "warn" : "";
}

/**
 * A smaller form of `meter`, for a row of a table.
 * @param {LimitUsage} usage
 */
export function compactMeter(usage) {
  const { limit, used } = usage;
  if (limit === 0) return html("div", {}, "blocked");
  const [type, size, reset] = describeLimit(usage);
  const amount = html("span", {}, html("b", {}, format.count(used)), usage.type === "token_bucket" ? " of a " : " of ", size);
  return html(
    "div",
    { title: type },
    html("div", { class: "caption" }, amount, used > 0 && reset && html("span", {}, reset)),
    bar(used / limit, toneOf(used / limit)),
  );
}

/** @param {LimitUsage} usage */
export function meter(usage) {
  const { limit, used, remaining, resets_at_ms } = usage;
  const [type, size, reset] = describeLimit(usage);
  const amount = `${format.count(used)} of ${format.count(limit)} used`;
  // A quota resets at a fixed time, even if nothing is used.
  const renewal = resets_at_ms ? `resets on ${format.minute(resets_at_ms)}` : used > 0 && reset;
  return html(
    "div",
    { class: "meter" },
    html("div", {}, html("b", {}, type), " ", html("span", { class: "muted" }, size)),
    html("div", { class: "value" }, html("span", {}, amount), html("span", {}, format.percent(used / limit))),
    bar(used / limit, toneOf(used / limit)),
    html(
      "div",
      { class: "caption" },
      html("span", {}, `${format.count(remaining)} remaining`),
      renewal && html("span", {}, renewal),
    ),
  );
}

/**
 * Returns the limit's type, its size, and when all of it is available again.
 * @param {LimitUsage} usage
 */
function describeLimit({ type, definition, limit, window_ms, reset_after_ms }) {
  const permits = format.count(limit);
  const window = format.duration(window_ms);
  const wait = format.duration(reset_after_ms);
  switch (type) {
    case "token_bucket":
      return ["Token bucket", `burst of ${permits}, refill time ${window}`, `full again in ${wait}`];
    case "calendar_quota":
      return ["Calendar quota", `${permits} per ${calendarPeriod(definition)}`, `resets in ${wait}`];
    case "concurrency":
      return ["Concurrency", `${permits} at a time`, null];
    default:
      return ["Sliding window", `${permits} in ${window}`, `fully resets in ${wait}`];
  }
}

/**
 * Returns "month" for "1000/calendar-month".
 * @param {string} definition
 */
function calendarPeriod(definition) {
  return definition.split("/calendar-")[1];
}
