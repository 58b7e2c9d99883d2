// The recent denials of one key, by minute and cause.

import { listedKey, literalKeyPath, request, StaleGuard } from "./api.js";
import { byId, html, sentence, update } from "./dom.js";
import * as format from "./format.js";
import { column, errorMessage, placeholder, table } from "./widgets.js";

const body = byId("denials-body");

/** The key that is shown, as `{ policy, key, key_hash, isRefused }`, or `null`. */
let current = null;
const guard = new StaleGuard();

export function describeCause({ type, limit, reserved }) {
  switch (type) {
    case "limit":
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

/** Shows the denials of `target` from the next refresh on, or none if it is `null`. */
export function openDenials(target) {
  guard.invalidate();
  current = target && { policy: target.policy, key: target.key, key_hash: target.key_hash };
  update(body, current && placeholder("Loading…"));
}

/** Returns the key as the node lists it, or `null` if the node has not said. */
export async function refreshDenials() {
  if (!current || current.isRefused) return null;
  const isStale = guard.watch();
  const response = await request(literalKeyPath("denials", current));
  if (isStale()) return null;
  current.isRefused = response.isRefused;
  if (response.ok) update(body, describeRecord(response.body));
  else update(body, html("div", { class: "placeholder" }, errorMessage(response.message)));
  return response.ok ? listedKey(response.body) : null;
}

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

/** Nodes forget denials when they restart, so an empty record must say how far back it goes. */
export function describeNoDenials({ complete_since_ms }) {
  if (complete_since_ms === null) return "No denials were recorded, but some may be missing.";
  return `No denials since ${format.second(complete_since_ms)}.`;
}

function describeCoverage(completeSince) {
  if (completeSince === null) return "This list may be incomplete.";
  return `This list is complete from ${format.second(completeSince)} onwards. Earlier denials may be missing.`;
}

function warnings({ missing_nodes, estimated }) {
  const texts = [
    missing_nodes.length > 0 && `${format.list(missing_nodes)} did not respond, so some denials may be missing.`,
    estimated && "These counts are estimates and may be too low, because thousands of this policy's keys had denials or would-be denials within one minute.",
  ].filter(Boolean);
  const paragraphs = texts.map((text) => html("p", {}, text));
  return texts.length > 0 && html("div", { "data-id": "warnings", class: "notice warn" }, html("div", {}, paragraphs));
}

/** A day has many minutes, so the table scrolls. */
function minutes(id, label, entries, isEstimate) {
  const row = ({ minute_ms, cause, count }) =>
    html(
      "tr",
      { "data-id": JSON.stringify([minute_ms, cause]) },
      html("th", { scope: "row" }, minuteInBothZones(minute_ms)),
      html("td", {}, describeCause(cause)),
      html("td", { class: "number" }, format.estimate(count, isEstimate)),
    );
  const columns = [column("Time"), column("Cause"), column("Count", "number")];
  const attributes = { "data-id": id, class: "scroll", tabindex: 0, role: "group", "aria-label": label };
  return html("div", attributes, table(columns, entries.map(row)));
}

/** The customer who reports a denial may be in another time zone, and logs are often in UTC. */
function minuteInBothZones(ms) {
  const local = format.minute(ms);
  const utc = format.minuteInUtc(ms);
  return [html("time", {}, local), utc !== local && html("div", { class: "caption" }, utc)];
}
