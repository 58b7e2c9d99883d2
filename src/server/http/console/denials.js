// @ts-check
// The recent denials of one key, by minute and cause.

/** @import { Cause, RecentDenials, Target } from "./types" */
import { request, StaleGuard } from "./api.js";
import { byId, html, sentence, update } from "./dom.js";
import * as format from "./format.js";
import { keyParameters } from "./key-names.js";
import { column, errorMessage, placeholder, table, warning } from "./widgets.js";

const body = byId("denials-body");

/** @type {Target | null} */
let current = null;
const guard = new StaleGuard();

/** @param {Target} target */
export const readDenials = (target) => request("get", "/v1/denials/{policy}", keyParameters(target));

/** @param {Cause} cause */
export function describeCause({ type, limit, reserved, tolerance }) {
  switch (type) {
    case "limit":
      if (tolerance) return `Within the tolerance of the limit ${limit}`;
      return reserved ? `Open reservations fill the limit ${limit}` : `Over the limit ${limit}`;
    case "admin_block":
      return "Blocked by an admin";
    case "policy_block":
      return "Blocked by the policy file";
    case "block_for":
      return "Blocked automatically after exceeding a limit";
    case "pause":
      return "Paused";
    default:
      return "Blocked";
  }
}

/**
 * Shows the denials of `target` from the next refresh on.
 * @param {Target | null} target
 */
export function openDenials(target) {
  guard.invalidate();
  current = target;
  update(body, current && placeholder("Loading…"));
}

/** Returns what it shows, if the node has answered. */
export async function refreshDenials() {
  if (!current) return undefined;
  const isStale = guard.watch();
  const response = await readDenials(current);
  if (isStale()) return undefined;
  if (response.isRefused) current = null;
  if (response.ok) update(body, describeRecord(response.body));
  else update(body, html("div", { class: "placeholder" }, errorMessage(response.message)));
  return response.body;
}

/** @param {RecentDenials} record */
function describeRecord(record) {
  const { denials, shadow_denials, complete_since_ms, estimated } = record;
  const leftOut = "Requests that were rejected because of an outage, or by a client's denial cache, are never listed.";
  return [
    warnings(record),
    denials.length > 0 ? minutes("denied", "Denials", denials, estimated) : html("p", { class: "remark" }, describeNoDenials(record)),
    shadow_denials.length > 0 && [
      html("h3", {}, "Would-be denials"),
      html("p", { class: "remark" }, "These checks were allowed. A shadow limit, or a policy in shadow mode, would have denied them."),
      minutes("shadow-denied", "Would-be denials", shadow_denials, estimated),
    ],
    html("p", { "data-id": "coverage", class: "note" }, describeCoverage(complete_since_ms), " ", sentence(leftOut)),
  ].flat();
}

/**
 * Nodes forget denials when they restart, so an empty record must say how far back it goes.
 * @param {RecentDenials} record
 */
export function describeNoDenials({ complete_since_ms }) {
  if (complete_since_ms === null) return "No denials were recorded, but some may be missing.";
  return `No denials since ${format.second(complete_since_ms)}.`;
}

/** @param {number | null} completeSince */
function describeCoverage(completeSince) {
  if (completeSince === null) return "This list may be incomplete.";
  return `This list is complete from ${format.second(completeSince)} onwards. Earlier denials may be missing.`;
}

/** @param {RecentDenials} record */
function warnings({ missing_nodes, estimated }) {
  return warning(
    missing_nodes.length > 0 && `${format.list(missing_nodes)} did not respond, so some denials may be missing.`,
    estimated && "These counts are estimates and may be too low, because thousands of this policy's keys had denials or would-be denials within one minute.",
  );
}

/**
 * A day has many minutes, so the table scrolls.
 * @param {string} id
 * @param {string} label
 * @param {RecentDenials["denials"]} entries
 * @param {boolean} isEstimate
 */
function minutes(id, label, entries, isEstimate) {
  const rows = entries.map(({ minute_ms, cause, count }) =>
    html(
      "tr",
      { "data-id": JSON.stringify([minute_ms, cause]) },
      html("th", { scope: "row" }, minuteInBothZones(minute_ms)),
      html("td", {}, describeCause(cause)),
      html("td", { class: "number" }, format.estimate(count, isEstimate)),
    ),
  );
  const columns = [column("Time"), column("Cause"), column("Count", "number")];
  const attributes = { "data-id": id, class: "scroll", tabindex: 0, role: "group", "aria-label": label };
  return html("div", attributes, table(columns, rows));
}

/**
 * The customer who reports a denial may be in another time zone, and logs are often in UTC.
 * @param {number} ms
 */
function minuteInBothZones(ms) {
  const local = format.minute(ms);
  const utc = format.minuteInUtc(ms);
  return [html("time", {}, local), utc !== local && html("div", { class: "caption" }, utc)];
}
