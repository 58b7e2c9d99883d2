// Key lookup: a key's usage and override, and the admin actions on it.

import { keyPath, request } from "./api.js";
import { openDialog } from "./dialog.js";
import { bar, byId, html, sentence, update } from "./dom.js";
import * as format from "./format.js";

const form = byId("lookup-form");
const result = byId("key");

let isAdmin = false;
/** The key that is shown: `{ policy, key }`, and once it is loaded its `override`. */
let current = null;
/** Numbers the loads, so that a slow response cannot replace a newer one. */
let lastLoad = 0;

/** Enables the lookup for the role `admin` or `client`. For any other, it clears the key. */
export function setLookupRole(role) {
  isAdmin = role === "admin";
  form.hidden = !isAdmin && role !== "client";
  if (!form.hidden) return;
  current = null;
  lastLoad += 1;
  form.reset();
  update(result);
  say(null);
}

export async function lookUp(policy, key) {
  form.elements.policy.value = policy;
  form.elements.key.value = key;
  current = { policy, key };
  update(result, heading(current), html("p", { class: "muted" }, "Loading…"));
  say(null);
  result.focus({ preventScroll: true });
  await load();
  if (document.activeElement === result) result.scrollIntoView({ block: "nearest" });
}

export async function refreshLookup() {
  if (current && !current.isRefused) await load();
}

async function load() {
  const target = current;
  const thisLoad = ++lastLoad;
  const [usage, override] = await Promise.all([
    request(keyPath("keys", target)),
    isAdmin ? request(keyPath("overrides", target)) : null,
  ]);
  if (thisLoad !== lastLoad) return;
  // Asking again would not help, and the node logs every refused token.
  target.isRefused = usage.status >= 400 && usage.status < 500;
  const isOverrideKnown = override?.ok || override?.code === "no-override";
  if (isOverrideKnown) target.override = override.body;
  const error = (response) => html("p", { class: "error", role: "alert" }, sentence(response.message));
  update(
    result,
    heading(target, usage.ok && verdict(usage.body.limits)),
    usage.ok ? meters(usage.body.limits) : error(usage),
    usage.ok && override && (isOverrideKnown ? describeOverride(target.override) : error(override)),
    usage.ok && !isAdmin && html("p", { class: "muted" }, "Overrides and actions need an admin token."),
    // The buttons stay through an outage, because one of them may have the focus.
    isAdmin && !target.isRefused && "override" in target && buttons(target.override),
  );
}

const say = (message) => update(byId("key-message"), message);

function heading({ policy, key }, tag) {
  return html(
    "header",
    {},
    html("h3", {}, html("bdi", { class: "key" }, key)),
    html("span", { class: "caption" }, `policy ${policy}`),
    tag,
  );
}

/** The API reports a blocked key as having one limit of zero. */
const isBlocked = (limits) => limits.length === 1 && limits[0].limit === 0;

const isBlock = (override) => override?.limits?.[0] === "blocked";

function verdict(limits) {
  const tag = (tone, text) => html("span", { id: "verdict", class: `tag ${tone}` }, text);
  if (limits.length === 0) return tag("good", "unlimited");
  if (isBlocked(limits)) return tag("bad", "blocked");
  // A key with permits left gets no tag, because the API does not report a block by `block_for`.
  return limits.some((limit) => limit.remaining === 0) && tag("warn", "limit reached");
}

function meters(limits) {
  if (limits.length === 0) return html("p", {}, "Every check of this key is allowed.");
  if (isBlocked(limits)) return html("p", {}, "Every check of this key is denied.");
  return html("div", { class: "meters" }, limits.map(meter));
}

function meter(usage) {
  const { limit, used, remaining } = usage;
  const [type, size, reset] = describeLimit(usage);
  const amount = `${format.count(used)} of ${format.count(limit)} used`;
  return html(
    "div",
    { class: "meter" },
    html("div", {}, html("b", {}, type), " ", html("span", { class: "muted" }, size)),
    html("div", { class: "value" }, html("span", {}, amount), html("span", {}, format.percent(used / limit))),
    bar(used / limit, remaining === 0 ? "denied" : "allowed"),
    html(
      "div",
      { class: "caption" },
      html("span", {}, `${format.count(remaining)} remaining`),
      used > 0 && reset && html("span", {}, reset),
    ),
  );
}

/** Returns the limit's type, its size, and when all of it is available again. */
function describeLimit({ type, limit, window_ms, reset_after_ms }) {
  const permits = format.count(limit);
  const window = format.duration(window_ms);
  const wait = format.duration(reset_after_ms);
  switch (type) {
    case "token_bucket":
      return ["Token bucket", `burst of ${permits}, refills in ${window}`, `full in ${wait}`];
    case "calendar_quota":
      return ["Calendar quota", `${permits} per ${calendarPeriod(window_ms)}`, `resets in ${wait}`];
    case "concurrency":
      return ["Concurrency", `${permits} at a time`, null];
    default:
      return ["Sliding window", `${permits} in ${window}`, `clear in ${wait}`];
  }
}

/** Months differ in length, as do days when the clocks change. */
function calendarPeriod(windowMs) {
  const minHours = { year: 360 * 24, month: 27 * 24, week: 6 * 24, day: 20, hour: 0.5, minute: 0 };
  return Object.keys(minHours).find((period) => windowMs >= minHours[period] * 3_600_000);
}

function overrideText({ limits, tier, reset_day, expires_in_ms }) {
  const parts = [
    tier ? `tier ${tier}` : limits.join(", "),
    reset_day && `monthly reset on day ${reset_day}`,
    expires_in_ms ? `expires in ${format.duration(expires_in_ms)}` : "does not expire",
  ];
  return parts.filter(Boolean).join("; ");
}

function describeOverride(override) {
  const text = override ? overrideText(override) : "none, so the policy file sets the limits";
  return html("p", { id: "override" }, html("b", {}, "Override: "), text);
}

function buttons(override) {
  const button = (id, action, label) =>
    html("button", { type: "button", "data-id": id, "data-action": action }, label);
  return html(
    "div",
    { class: "actions", "data-id": "actions" },
    // Block and Unblock share an id, so that the focus stays when one replaces the other.
    isBlock(override) ? button("block", "unblock", "Unblock…") : button("block", "block", "Block…"),
    button("reset", "reset", "Reset counts…"),
    button("override", "setOverride", "Set override…"),
    override && !isBlock(override) && button("remove", "removeOverride", "Remove override…"),
  );
}

const numberOrNull = (text) => (text ? Number(text) : null);

/** Each action returns its dialog's settings, and `send` turns the entered values into a request. */
const ACTIONS = {
  block: (override) => ({
    title: "Block this key?",
    effect: override
      ? `All its checks will be denied. The block replaces its override (${overrideText(override)}), which does not come back afterwards.`
      : "All its checks will be denied.",
    fields: "block-fields",
    button: "Block",
    isDestructive: true,
    send: ({ duration }) => ["PUT", "overrides", { limits: ["blocked"], expires_in_ms: numberOrNull(duration) }],
    done: "The key was blocked.",
  }),
  unblock: () => ({
    title: "Unblock this key?",
    effect: "The limits of the policy file will apply again.",
    button: "Unblock",
    send: () => ["DELETE", "overrides"],
    done: "The key was unblocked.",
  }),
  reset: () => ({
    title: "Reset this key's counts?",
    effect: "It gets all its permits back, and a block by `block_for` ends. This cannot be undone.",
    button: "Reset",
    isDestructive: true,
    send: () => ["DELETE", "keys"],
    done: "The counts were reset.",
  }),
  setOverride: (override) => ({
    title: "Set an override",
    effect: override
      ? `This replaces its current override (${overrideText(override)}).`
      : "The key gets its own limits, and keeps its usage.",
    fields: "override-fields",
    values: isBlock(override)
      ? {}
      : { limits: override?.limits?.join(", "), tier: override?.tier, resetDay: override?.reset_day },
    button: "Set override",
    send: ({ limits, tier, duration, resetDay }) => [
      "PUT",
      "overrides",
      {
        limits: limits.trim() ? limits.split(",").map((limit) => limit.trim()) : null,
        tier: tier.trim() || null,
        expires_in_ms: numberOrNull(duration),
        reset_day: numberOrNull(resetDay),
      },
    ],
    done: "The override was set.",
  }),
  removeOverride: (override) => ({
    title: "Remove this key's override?",
    effect: `The limits of the policy file will apply instead of its override (${overrideText(override)}).`,
    button: "Remove",
    isDestructive: true,
    send: () => ["DELETE", "overrides"],
    done: "The override was removed.",
  }),
};

function confirmAction(target, { effect, send, done, ...dialog }) {
  const submit = async (values) => {
    const [method, resource, body] = send(values);
    const response = await request(keyPath(resource, target), { method, body });
    // A change whose response was lost may still have been made.
    const isInDoubt = response.status === 0 || response.status >= 500;
    const error = isInDoubt ? `${response.message} The change may have been made.` : response.message;
    if (target === current && (response.ok || isInDoubt)) await load();
    if (target === current) say(response.ok ? done : sentence(error));
    return response.ok ? null : error;
  };
  say(null);
  openDialog({ ...dialog, text: [heading(target), html("p", {}, sentence(effect))], submit });
}

form.addEventListener("submit", (event) => {
  event.preventDefault();
  lookUp(form.elements.policy.value.trim(), form.elements.key.value);
});

result.addEventListener("click", (event) => {
  const action = ACTIONS[event.target.dataset.action];
  if (action) confirmAction(current, action(current.override));
});
