// @ts-check
// The lists of the keys with the most denials, and with the most would-be denials.

/** @import { DeniedKey, HotKeys, Reply } from "./types" */
import { canView, request, StaleGuard } from "./api.js";
import { describeCause } from "./denials.js";
import { bar, byId, html, update } from "./dom.js";
import * as format from "./format.js";
import { accessNotice, column, keyLink, placeholder, table, warning } from "./widgets.js";

/** @typedef {{ id: string, field: "denied" | "shadow_denied", className: string, emptyText: string, showsPolicy?: boolean }} List */

/** The most keys that a node lists. */
const MAX_KEYS = 20;

/** @type {List[]} */
const POLICY_LISTS = [
  { id: "policy-denied", field: "denied", className: "denied", emptyText: "No keys were denied." },
  { id: "policy-shadow-denied", field: "shadow_denied", className: "shadow-denied", emptyText: "No keys would have been denied." },
];

const OVERVIEW_LIST = { ...POLICY_LISTS[0], id: "hot-keys", showsPolicy: true };

let role = "unknown";
/**
 * The policy whose lists are polled.
 * @type {string | null}
 */
let current = null;
const guard = new StaleGuard();

/** @param {string} value */
export function setDeniedKeysRole(value) {
  role = value;
  showNotice(OVERVIEW_LIST, accessNotice(role, "these keys"));
  openDeniedKeys(null);
}

/**
 * Shows the keys of all policies in the overview.
 * @param {Reply<HotKeys>} response
 */
export function showMostDeniedKeys(response) {
  show(OVERVIEW_LIST, response);
}

/** @param {string | null} policy */
export function openDeniedKeys(policy) {
  guard.invalidate();
  current = canView(role) ? policy : null;
  for (const list of POLICY_LISTS) showNotice(list, accessNotice(role, "these keys"));
}

export async function refreshDeniedKeys() {
  if (!current) return;
  const isStale = guard.watch();
  const response = await request("get", "/v1/hot-keys", { query: { policy: current } });
  if (isStale()) return;
  if (response.isRefused) current = null;
  for (const list of POLICY_LISTS) show(list, response);
}

/**
 * @param {List} list
 * @param {HTMLElement} notice
 */
function showNotice({ id }, notice) {
  update(byId(`${id}-caption`));
  update(byId(`${id}-body`), notice);
}

/**
 * @param {List} list
 * @param {Reply<HotKeys>} response
 */
function show(list, response) {
  if (response.ok) {
    const entries = response.body[list.field];
    const gaps = describeGaps(response.body);
    const emptyText = gaps ? "No keys were recorded." : list.emptyText;
    update(byId(`${list.id}-caption`), caption(list, response.body));
    update(byId(`${list.id}-body`), gaps, entries.length > 0 ? keyTable(list, entries) : placeholder(emptyText));
  } else if (response.status) {
    // If the node does not answer at all, the banner says so and the keys are greyed out.
    showNotice(list, placeholder(response.message));
  }
}

/** @param {HotKeys} keys */
function describeGaps({ missing_nodes, restarted_nodes }) {
  const restarted = format.list(restarted_nodes.map(({ address }) => address));
  const completeFor = format.duration(Math.min(...restarted_nodes.map(({ age_ms }) => age_ms)));
  return warning(
    missing_nodes.length > 0 && `This list is incomplete, because ${format.list(missing_nodes)} did not respond.`,
    restarted_nodes.length > 0 && `Denials from more than ${completeFor} ago may be missing, because ${restarted} restarted.`,
  );
}

/**
 * @param {List} list
 * @param {HotKeys} keys
 */
function caption({ field }, keys) {
  const isFull = keys[field].length >= MAX_KEYS;
  const span = `${isFull ? `top ${MAX_KEYS} of the ` : ""}last ${format.duration(keys.denied_span_ms)}`;
  if (field !== "shadow_denied" || keys.trial_complete_for_ms === null) return span;
  return `${span}; every request counted for the last ${format.duration(keys.trial_complete_for_ms)}`;
}

/**
 * @param {List} list
 * @param {DeniedKey[]} entries
 */
function keyTable({ className, showsPolicy = false }, entries) {
  const max = Math.max(...entries.map(({ count }) => count));
  const rows = entries.map(({ policy, key, count, cause, estimated }) =>
    html(
      "tr",
      { "data-id": JSON.stringify([policy, key]) },
      html("th", { scope: "row" }, keyLink({ policy, key }), html("div", { class: "caption" }, describeCause(cause))),
      showsPolicy && html("td", {}, policy),
      html("td", { class: "number" }, format.estimate(count, estimated), bar(count / max, className)),
    ),
  );
  const columns = [column("Key and main cause"), showsPolicy && column("Policy"), column("Count", "number")];
  return table(columns, rows);
}
