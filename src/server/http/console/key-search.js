// Finds the policies that have denied a key, for somebody who knows only the key.

import { literalKeyPath, request, StaleGuard } from "./api.js";
import { describeCause, describeNoDenials } from "./denials.js";
import { byId, html, update } from "./dom.js";
import * as format from "./format.js";
import { privateUrl } from "./router.js";
import { INLINE_POLICIES, column, table } from "./widgets.js";

const container = byId("key-search");
const guard = new StaleGuard();

export function clearSearch() {
  guard.invalidate();
  update(container);
}

/**
 * `name` has a `key` or a `key_hash`. Each request involves every node, so this sends one at a time,
 * and does not poll.
 */
export async function searchPolicies(name, policies) {
  guard.invalidate();
  const isStale = guard.watch();
  const names = policies.map(({ name }) => name).filter((name) => name !== INLINE_POLICIES);
  const results = [];
  show(name, results, "Searching…");
  for (const policy of names) {
    const response = await request(literalKeyPath("denials", { policy, ...name }));
    if (isStale()) return;
    results.push({ policy, response });
    show(name, results, "Searching…");
  }
  const extent = `The search covered the ${format.plural(names.length, "busiest policy", "busiest policies")}.`;
  show(name, results, `${extent} Click a policy to see all of the key's recent denials.`);
}

const latestMinute = ({ response }) => response.body?.denials[0]?.minute_ms ?? 0;

function show(name, results, status) {
  const row = (result) =>
    html(
      "tr",
      { "data-id": result.policy },
      html("th", { scope: "row" }, html("a", { href: privateUrl("lookup", { policy: result.policy, ...name }) }, result.policy)),
      describeResult(result),
    );
  const rows = results.toSorted((a, b) => latestMinute(b) - latestMinute(a)).map(row);
  const columns = [column("Policy"), column("Latest denial")];
  update(container, table(columns, rows), html("p", { class: "note" }, status));
}

function describeResult(result) {
  const { ok, body, message } = result.response;
  if (!ok) return html("td", { class: "error" }, message);
  if (body.denials.length === 0) return html("td", { class: "muted" }, describeNoDenials(body));

  const minute = latestMinute(result);
  const latest = body.denials.filter(({ minute_ms }) => minute_ms === minute);
  const causes = latest.map(({ cause }) => html("div", {}, describeCause(cause)));
  const isComplete = body.complete_since_ms !== null;
  const caption = [format.minute(minute), !isComplete && ". Later denials may be missing."];
  return html("td", {}, causes, html("div", { class: "caption" }, caption));
}
