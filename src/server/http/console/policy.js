// The page of one policy: its limits, its traffic, the keys that it denies, and its history.

import { readPolicy, StaleGuard } from "./api.js";
import { openDeniedKeys, refreshDeniedKeys } from "./denied-keys.js";
import { byId, html, inputOf, sentence, update } from "./dom.js";
import * as format from "./format.js";
import { openHistory, refreshHistory, setHistoryRole } from "./policy-history.js";
import { navigateOnSubmit, pageUrl } from "./router.js";
import { checksChart, withTimes } from "./traffic.js";
import { INLINE_POLICIES, SHADOW_MODE, column, errorMessage, placeholder, shadowTag, table } from "./widgets.js";

const WOULD_BE_DENIALS = { field: "shadow_denied", label: "Would-be denials", className: "shadow-denied" };

/** The next step of trying a limit. */
const TRIAL_ADVICE = {
  tryLimit: 'This policy has no shadow limits. To try a limit without enforcing it, add an entry such as `"30/min shadow"` to `limits` in the policy file.',
  enforceLimit: "These checks were allowed. To enforce a shadow limit, remove the word `shadow` from it in the policy file. If it replaces another limit, delete the old limit.",
  enforcePolicy: "These checks were allowed. To enforce the policy, remove `shadow = true` from the policy file.",
};

const form = byId("policy-form");
const figure = byId("policy-chart");
const chart = checksChart(figure, [WOULD_BE_DENIALS]);

/** The name of the policy that is shown. */
let current;
const guard = new StaleGuard();

export const policyPage = {
  setRole: setHistoryRole,

  open({ policy }, policies) {
    guard.invalidate();
    current = policy ?? policies[0]?.name;
    inputOf(form, "policy").value = current ?? "";
    figure.hidden = true;
    update(byId("policy-summary"), placeholder(current ? "Loading…" : "Enter the name of a policy."));
    update(byId("trial-advice"));

    const configured = current && current !== INLINE_POLICIES ? current : null;
    for (const id of ["policy-keys", "policy-file"]) byId(id).hidden = !configured;
    openDeniedKeys(configured);
    openHistory(configured);
    this.refresh();
  },

  async refresh() {
    if (current) await Promise.all([refreshTraffic(current), refreshDeniedKeys(), refreshHistory()]);
  },
};

async function refreshTraffic(policy) {
  const isStale = guard.watch();
  const response = await readPolicy(policy);
  if (isStale()) return;
  figure.hidden = !response.ok;
  if (!response.ok) return update(byId("policy-summary"), errorMessage(response.message));

  const detail = response.body;
  const isConfigured = policy !== INLINE_POLICIES;
  const link = (page, label) => html("a", { href: pageUrl(page, { policy }) }, label);
  const header = html(
    "header",
    {},
    html("h3", {}, policy),
    detail.shadow && shadowTag(),
    isConfigured && html("div", { class: "links" }, link("overrides", "View overrides"), link("usage", "View usage")),
  );
  const notes = [detail.shadow && html("p", {}, SHADOW_MODE), detail.tolerance && html("p", {}, describeTolerance(detail))];
  update(byId("policy-summary"), header, isConfigured && limitTable(detail), notes);
  update(byId("trial-advice"), sentence(trialAdvice(detail)));
  chart.show(withTimes(detail.points, Date.now()));
}

function describeTolerance({ tolerance, points }) {
  const setting = `The policy has a tolerance of ${tolerance}.`;
  const now = points.at(-1);
  if (!now?.allowed) return setting;
  // The nodes take their samples at different moments.
  const share = Math.min(now.from_memory / now.allowed, 1);
  return `${setting} Of its allowed checks, ${format.percent(share)} are answered from memory.`;
}

const hasShadowLimits = (detail) => [detail, ...detail.tiers].some(({ shadow_limits }) => shadow_limits.length > 0);

/** The limits of the policy itself, and of each tier. */
function limitTable(detail) {
  const showsTrial = hasShadowLimits(detail);
  const row = (name, { limits, shadow_limits }) =>
    html(
      "tr",
      {},
      html("th", { scope: "row" }, name),
      html("td", {}, limits.join(", ")),
      showsTrial && html("td", { class: "trial" }, shadow_limits.join(", ") || "–"),
    );
  const columns = [
    column("Applies to"),
    column(detail.shadow ? "Limits (not enforced)" : "Enforced limits"),
    showsTrial && column("Shadow limits (not enforced)"),
  ];
  const own = row(detail.tiers.length > 0 ? "Keys without a tier" : "All keys", detail);
  return table(columns, [own, ...detail.tiers.map((tier) => row(`Tier ${tier.name}`, tier))]);
}

function trialAdvice(detail) {
  if (detail.shadow) return TRIAL_ADVICE.enforcePolicy;
  return hasShadowLimits(detail) ? TRIAL_ADVICE.enforceLimit : TRIAL_ADVICE.tryLimit;
}

navigateOnSubmit(form, "policy");
