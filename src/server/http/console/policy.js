// The page of one policy: its limits, its traffic and its history.

import { request } from "./api.js";
import { byId, html, update } from "./dom.js";
import { openHistory, refreshHistory, setHistoryRole } from "./policy-history.js";
import { navigateOnSubmit, pageUrl } from "./router.js";
import { checksChart, withTimes } from "./traffic.js";
import { errorMessage, placeholder, shadowTag } from "./widgets.js";

/** Stands for all inline policies, which have traffic but no settings or listed keys. */
const INLINE = "(inline)";

const form = byId("policy-form");
const figure = byId("policy-chart");
const chart = checksChart(figure);

/** The name of the policy that is shown. */
let current;

export const policyPage = {
  setRole: setHistoryRole,

  open({ policy }, policies) {
    current = policy ?? policies[0]?.name;
    form.elements.policy.value = current ?? "";
    figure.hidden = true;
    update(byId("policy-summary"), placeholder(current ? "Loading…" : "Enter the name of a policy."));
    const hasHistory = current && current !== INLINE;
    byId("policy-file").hidden = !hasHistory;
    openHistory(hasHistory ? current : null);
    this.refresh();
  },

  async refresh() {
    if (current) await Promise.all([refreshTraffic(current), refreshHistory()]);
  },
};

async function refreshTraffic(policy) {
  const response = await request(`v1/cluster/policies/${encodeURIComponent(policy)}`);
  if (policy !== current) return;
  figure.hidden = !response.ok;
  if (!response.ok) return update(byId("policy-summary"), errorMessage(response.message));

  const { limits, shadow, points } = response.body;
  const link = (page, label) => html("a", { href: pageUrl(page, { policy }) }, label);
  const header = html(
    "header",
    {},
    html("h3", {}, policy),
    shadow && shadowTag(),
    html("span", { class: "muted" }, limits.join(", ")),
    policy !== INLINE && html("div", { class: "links" }, link("overrides", "Its overrides"), link("usage", "Its usage")),
  );
  update(byId("policy-summary"), header);
  chart.show(withTimes(points, Date.now()));
}

navigateOnSubmit(form, "policy");
