// @ts-check
// Finds the policies that have denied a key, for somebody who knows only the key.

/** @import { KeyName, RecentDenials, Reply } from "./types" */
import { StaleGuard } from "./api.js";
import { describeCause, describeNoDenials, readDenials } from "./denials.js";
import { byId, html, update } from "./dom.js";
import * as format from "./format.js";
import { looksLikeHash } from "./key-names.js";
import { privateUrl } from "./router.js";
import { INLINE_POLICIES, column, table } from "./widgets.js";

/** @typedef {{ name: KeyName, policies: string[], results: Map<string, Reply<RecentDenials>> }} Search */

const container = byId("key-search");
const guard = new StaleGuard();
/**
 * A search that has ended with errors which may pass.
 * @type {Search | null}
 */
let unfinished = null;

export function clearSearch() {
  guard.invalidate();
  unfinished = null;
  update(container);
}

/**
 * @param {KeyName} name
 * @param {{ name: string }[]} policies
 */
export async function searchPolicies(name, policies) {
  const names = policies.map(({ name }) => name).filter((name) => name !== INLINE_POLICIES);
  const search = { name, policies: names, results: new Map() };
  show(search);
  await run(search);
}

export async function retrySearch() {
  if (unfinished) await run(unfinished);
}

/**
 * Each request involves every node, so this sends one at a time, and repeats only those that failed.
 * @param {Search} search
 */
async function run(search) {
  const { name, policies, results } = search;
  const isStale = guard.watch();
  const pending = () => policies.filter((policy) => !results.get(policy)?.ok && !results.get(policy)?.isRefused);
  for (const policy of pending()) {
    const response = await readDenials({ policy, ...name });
    if (isStale()) return;
    results.set(policy, response);
    show(search);
  }
  unfinished = pending().length > 0 ? search : null;
}

/** @param {Reply<RecentDenials>} response */
const latestMinute = (response) => response.body?.denials[0]?.minute_ms ?? 0;

/** @param {Search} search */
function show({ name, policies, results }) {
  // A key that a policy has denied under its hash is certainly a secret, so no page gets its text.
  const records = [...results.values()].map(({ body }) => body);
  const secret = records.find((record) => record && record.denials.length > 0 && looksLikeHash(record.key));

  const sorted = [...results].sort(([, a], [, b]) => latestMinute(b) - latestMinute(a));
  const rows = sorted.map(([policy, response]) => {
    const wouldShowSecret = secret && response.body?.key !== secret.key;
    const href = privateUrl("lookup", { policy, ...(wouldShowSecret ? { key_hash: secret.key } : name) });
    return html("tr", { "data-id": policy }, html("th", { scope: "row" }, html("a", { href }, policy)), describeResult(response));
  });
  const extent = `The search covered the ${format.plural(policies.length, "busiest policy", "busiest policies")}, and no inline limits.`;
  const status = results.size < policies.length ? "Searching…" : `${extent} Click a policy to see the key's limits and all of its recent denials.`;
  update(container, table([column("Policy"), column("Latest denial")], rows), html("p", { class: "note" }, status));
}

/** @param {Reply<RecentDenials>} response */
function describeResult(response) {
  if (!response.ok) return html("td", { class: "error" }, response.message);
  const { body } = response;
  if (body.denials.length === 0) return html("td", { class: "muted" }, describeNoDenials(body));

  const minute = latestMinute(response);
  const latest = body.denials.filter(({ minute_ms }) => minute_ms === minute);
  const causes = latest.map(({ cause }) => html("div", {}, describeCause(cause)));
  const isComplete = body.complete_since_ms !== null;
  const caption = [format.minute(minute), !isComplete && ". Later denials may be missing."];
  return html("td", {}, causes, html("div", { class: "caption" }, caption));
}
