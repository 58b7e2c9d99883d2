// The current numbers, the graphs and the table of policies.

import { Chart } from "./chart.js";
import { byId, html, update } from "./dom.js";
import * as format from "./format.js";
import { UNKNOWN_POLICIES, describeLimits, policyLink, shadowTag } from "./widgets.js";

const OUTCOMES = [
  { field: "allowed", label: "Allowed", className: "allowed", isFilled: true },
  { field: "denied", label: "Denied", className: "denied" },
  { field: "degraded", label: "Degraded", className: "degraded", isProblem: true },
  { field: "failed", label: "Failed", className: "failed", isProblem: true },
];

const PERCENTILES = [
  { field: "p50_us", label: "p50", className: "p50", detail: "median", isFilled: true },
  { field: "p99_us", label: "p99", className: "p99", detail: "99th percentile" },
];

/** `extraSeries` are drawn besides the outcomes. */
export function checksChart(figure, extraSeries = []) {
  return new Chart(figure, {
    title: "Checks",
    unit: "per second",
    emptyText: "No checks",
    series: [...OUTCOMES, ...extraSeries],
    formatTick: format.compact,
    formatValue: format.rate,
  });
}

/** Gives each point its `time`, from its age at `receivedAt`. */
export const withTimes = (points, receivedAt) => points.map((point) => ({ ...point, time: receivedAt - point.age_ms }));

/** Leaves out the row that stands for unknown policies. */
export const existing = (policies) => policies.filter(({ name }) => name !== UNKNOWN_POLICIES);

const charts = [
  checksChart(byId("checks-chart")),
  new Chart(byId("latency-chart"), {
    title: "Latency",
    unit: "per check",
    emptyText: "No measurements",
    series: PERCENTILES,
    formatTick: format.latency,
    formatValue: format.latency,
  }),
];

/** `receivedAt` is the time that the ages in the history refer to. */
export function showTraffic({ history, policies, policy_count }, receivedAt) {
  showNumbers(history.points.at(-1));
  const points = withTimes(history.points, receivedAt);
  for (const chart of charts) chart.show(points);
  const missing = describeMissing(history.missing_nodes, receivedAt);
  for (const note of document.querySelectorAll(".history-note")) update(note, missing);

  update(byId("policy-rows"), policies.map(policyRow));
  const shown = policies.length < policy_count ? ` (${policies.length} busiest of ${policy_count} policies)` : "";
  update(byId("policies-caption"), `checks per second${shown}`);
  const names = existing(policies).map(({ name }) => name).sort();
  update(byId("policy-names"), names.map((value) => html("option", { value })));
}

/** Says which part of the graphs is too low, or returns `null` if none is. */
function describeMissing(nodes, receivedAt) {
  if (nodes.length === 0) return null;
  const addresses = format.list(nodes.map(({ address }) => address));
  const completeSince = receivedAt - Math.min(...nodes.map(({ age_ms }) => age_ms));
  const reason = `${addresses} ${nodes.length === 1 ? "has" : "have"} stopped or restarted`;
  return `Values before ${format.time(completeSince)} may be too low, because ${reason}.`;
}

function showNumbers(now) {
  const total = now ? now.allowed + now.denied + now.degraded + now.failed : 0;
  const tile = (id, label, value, detail, isAlarming) =>
    html(
      "div",
      { id, class: isAlarming && "alarming" },
      html("dt", {}, label),
      html("dd", { class: "value" }, value),
      html("dd", { class: "caption" }, detail),
    );
  const outcome = ({ field, label, isProblem = false }) =>
    tile(
      field,
      label,
      [format.rate(now?.[field]), html("small", {}, "/s")],
      total > 0 ? `${format.percent(now[field] / total)} of checks` : "no checks",
      isProblem && now?.[field] > 0,
    );
  const isOutage = total > 0 && now.degraded + now.failed > total / 2;
  const percentile = ({ field, label, detail }) =>
    tile(label, `Latency ${label}`, format.latency(now?.[field]), isOutage ? "most checks are undecided" : detail, false);
  update(byId("numbers"), OUTCOMES.map(outcome), PERCENTILES.map(percentile));
  const refusals = `Refused credentials: ${format.rate(now?.refused)}/s. These requests are not included above.`;
  update(byId("refusals"), now?.refused > 0 ? refusals : null);
}

function policyRow(policy) {
  const cell = ({ field, isProblem = false }) => {
    const emphasis = policy[field] === 0 ? "muted" : isProblem ? "alarming" : "";
    return html("td", { class: `number ${emphasis}` }, format.rate(policy[field]));
  };
  const name = html(
    "th",
    { scope: "row" },
    html("b", {}, policy.name === UNKNOWN_POLICIES ? policy.name : policyLink(policy.name)),
    " ",
    policy.shadow && shadowTag(),
    html("div", { class: "caption" }, describeLimits(policy)),
    policy.failure_reason && html("div", { class: "caption alarming" }, `Failing: ${policy.failure_reason.replaceAll("_", " ")}`),
  );
  return html("tr", { "data-id": policy.name }, name, OUTCOMES.map(cell));
}
