// The page of one key: its usage, its layers, and the admin actions on it.

import { RESET, confirmAction, liftLayer, setLayer } from "./actions.js";
import { keyPath, request } from "./api.js";
import { byId, html, sentence, update } from "./dom.js";
import { LAYERS, describeExpiry, describeSettings } from "./layers.js";
import { meter } from "./meter.js";
import { accessNotice, errorMessage, keyHeading, policyLink } from "./widgets.js";

const form = byId("lookup-form");
const result = byId("key");

let isAdmin = false;
/** The key that is shown: `{ policy, key }`, and once they are loaded its `layers`, top first. */
let current = null;
/** Numbers the loads, so that a slow response cannot replace a newer one. */
let lastLoad = 0;

export const lookupPage = { setRole, refresh };

/** Enables the lookup for the role `admin` or `client`. For any other, it clears the key. */
function setRole(role) {
  isAdmin = role === "admin";
  form.hidden = !isAdmin && role !== "client";
  update(byId("lookup-locked"), form.hidden && accessNotice(role, "Keys"));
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
  update(result, keyHeading(current), html("p", { class: "muted" }, "Loading…"));
  say(null);
  result.focus({ preventScroll: true });
  await load();
  if (document.activeElement === result) result.scrollIntoView({ block: "nearest" });
}

async function refresh() {
  if (current && !current.isRefused) await load();
}

async function load() {
  const target = current;
  const thisLoad = ++lastLoad;
  const readableLayers = isAdmin ? Object.keys(LAYERS) : [];
  const [usage, ...layers] = await Promise.all([
    request(keyPath("keys", target)),
    ...readableLayers.map((layer) => request(keyPath("overrides", target, layer))),
  ]);
  if (thisLoad !== lastLoad) return;
  // Asking again would not help, and the node logs every refused token.
  target.isRefused = usage.status >= 400 && usage.status < 500;
  const failure = layers.find(({ ok, code }) => !ok && code !== "no-override");
  if (isAdmin && !failure) target.layers = layers.filter(({ ok }) => ok).map(({ body }) => body);
  update(
    result,
    keyHeading(target, usage.ok && verdict(usage.body)),
    usage.ok ? meters(usage.body) : errorMessage(usage.message),
    usage.ok && failure && errorMessage(failure.message),
    usage.ok && !isAdmin && html("p", { class: "muted" }, "Overrides and actions need an admin token."),
    // The buttons stay through an outage, because one of them may have the focus.
    !target.isRefused && target.layers && [layerList(target), resetButton()],
  );
}

const say = (message) => update(byId("key-message"), message);

const findLayer = ({ layers }, layer) => layers?.find((override) => override.layer === layer);

function verdict({ limits, block }) {
  const tag = (tone, text) => html("span", { id: "verdict", class: `tag ${tone}` }, text);
  if (block) return tag("bad", "blocked");
  if (limits.length === 0) return tag("good", "unlimited");
  return limits.some((limit) => limit.remaining === 0) && tag("warn", "limit reached");
}

function meters({ limits, block }) {
  if (!block && limits.length === 0) return html("p", {}, "Every check of this key is allowed.");
  return [
    block && html("p", {}, `Every check of this key is denied. The block ${describeExpiry(block)}.`),
    limits.length > 0 && html("div", { class: "meters" }, limits.map(meter)),
  ];
}

/** All layers from the top down, including those that are not set, and the policy file below them. */
function layerList(target) {
  const source = target.layers.find(({ limits, tier }) => limits || tier)?.layer ?? "file";
  const item = (id, name, description, buttons) =>
    html(
      "li",
      { "data-id": id, class: id === source && "source" },
      html("div", {}, html("b", {}, name), id === source && html("div", { class: "caption" }, "sets the limits now")),
      description,
      html("div", { class: "actions" }, buttons),
    );
  const items = Object.entries(LAYERS).map(([layer, name]) => {
    const override = findLayer(target, layer);
    return item(layer, name, describeLayer(override), layerButtons(layer, override));
  });
  const file = item("file", "Policy file", html("div", {}, policyLink(target.policy)));
  return html("ol", { id: "layers", "data-id": "layers", "aria-label": "Layers, from the top down" }, items, file);
}

function describeLayer(override) {
  if (!override) return html("div", { class: "muted" }, "none");
  return html("div", {}, describeSettings(override), html("div", { class: "caption" }, describeExpiry(override)));
}

function layerButtons(layer, override) {
  const button = (action, verb) => {
    const label = `${verb} the ${LAYERS[layer].toLowerCase()}`;
    return html("button", { type: "button", "aria-label": label, "data-action": action, "data-layer": layer }, `${verb}…`);
  };
  return override ? [button("set", "Change"), button("lift", "Lift")] : [button("set", "Set")];
}

function resetButton() {
  return html("div", { "data-id": "reset" }, html("button", { type: "button", "data-action": "reset" }, "Reset counts…"));
}

function chooseAction({ action, layer }) {
  if (action === "reset") return RESET;
  const override = findLayer(current, layer);
  return action === "lift" ? liftLayer(override) : setLayer(layer, override);
}

form.addEventListener("submit", (event) => {
  event.preventDefault();
  lookUp(form.elements.policy.value.trim(), form.elements.key.value);
});

result.addEventListener("click", ({ target: { dataset } }) => {
  if (!dataset.action) return;
  const target = current;
  say(null);
  confirmAction(target, chooseAction(dataset), async (message) => {
    if (target === current) await load();
    if (target === current) say(sentence(message));
  });
});
