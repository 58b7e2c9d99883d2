// The lists of the keys with the most denials, and with the most would-be denials.

import { canView, request, StaleGuard } from "./api.js";
import { describeCause } from "./denials.js";
import { bar, byId, html, update } from "./dom.js";
import * as format from "./format.js";
import { withQuery } from "./router.js";
import { accessNotice, column, keyLink, placeholder, table } from "./widgets.js";

/** The two lists on a policy's page, by their field in the response. */
const POLICY_LISTS = {
  denied: { id: "policy-denied", className: "denied", emptyText: "No keys were denied." },
  shadow_denied: { id: "policy-shadow-denied", className: "shadow-denied", emptyText: "No keys would have been denied." },
};

const OVERVIEW_LIST = { ...POLICY_LISTS.denied, id: "hot-keys", showsPolicy: true };

let role = "unknown";
/** The policy whose lists are shown, as `{ policy, isRefused }`, or `null`. */
let current = null;
const guard = new StaleGuard();

export function setDeniedKeysRole(value) {
  role = value;
  showNotice(OVERVIEW_LIST, accessNotice(role, "these keys"));
  openDeniedKeys(null);
}

/** Shows a response of `/v1/hot-keys` in the overview. */
export function showMostDeniedKeys(response) {
  show(OVERVIEW_LIST, "denied", response);
}

export function openDeniedKeys(policy) {
  guard.invalidate();
  current = policy && canView(role) ? { policy } : null;
  for (const list of Object.values(POLICY_LISTS)) showNotice(list, accessNotice(role, "these keys"));
}

export async function refreshDeniedKeys() {
  if (!current || current.isRefused) return;
  const isStale = guard.watch();
  const response = await request(withQuery("v1/hot-keys", { policy: current.policy }));
  if (isStale()) return;
  current.isRefused = response.isRefused;
  for (const [field, list] of Object.entries(POLICY_LISTS)) show(list, field, response);
}

function showNotice({ id }, notice) {
  update(byId(`${id}-caption`));
  update(byId(`${id}-body`), notice);
}

function show(list, field, response) {
  if (response.ok) {
    const entries = response.body[field];
    update(byId(`${list.id}-caption`), caption(field, response.body));
    update(byId(`${list.id}-body`), entries.length > 0 ? keyTable(list, entries) : placeholder(list.emptyText));
  } else if (response.status) {
    // If the node does not answer at all, the banner says so and the keys are greyed out.
    showNotice(list, placeholder(response.message));
  }
}

function caption(field, { denied_span_ms, trial_complete_for_ms }) {
  const span = `last ${format.duration(denied_span_ms)}`;
  if (field !== "shadow_denied" || trial_complete_for_ms === null) return span;
  return `${span}; every request counted for the last ${format.duration(trial_complete_for_ms)}`;
}

function keyTable({ className, showsPolicy = false }, entries) {
  const max = Math.max(...entries.map(({ count }) => count));
  const row = ({ policy, key, count, cause, estimated }) =>
    html(
      "tr",
      { "data-id": JSON.stringify([policy, key]) },
      html("th", { scope: "row" }, keyLink({ policy, key }), html("div", { class: "caption" }, describeCause(cause))),
      showsPolicy && html("td", {}, policy),
      html("td", { class: "number" }, format.estimate(count, estimated), bar(count / max, className)),
    );
  const columns = [column("Key and main cause"), showsPolicy && column("Policy"), column("Count", "number")];
  return table(columns, entries.map(row));
}
