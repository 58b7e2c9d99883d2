// The page of one key: its usage, its recent denials, its layers, and the admin actions on it.

import { RESET, confirmAction, removeLayer, setLayer } from "./actions.js";
import { canView, literalKeyPath, looksLikeHash, policyPath, request, StaleGuard } from "./api.js";
import { openDenials, refreshDenials } from "./denials.js";
import { byId, copyText, html, inputOf, onClick, sentence, update } from "./dom.js";
import * as format from "./format.js";
import { clearSearch, searchPolicies } from "./key-search.js";
import { LAYERS, describeExpiry, describeNote, describeSettings } from "./layers.js";
import { meter } from "./meter.js";
import { navigate, pageUrl, privateUrl } from "./router.js";
import { SHADOW_MODE, accessNotice, errorMessage, keyHeading, placeholder, policyLink, tag } from "./widgets.js";

const form = /** @type {HTMLFormElement} */ (byId("lookup-form"));
const policyInput = inputOf(form, "policy");
const keyInput = inputOf(form, "key");
const hashInput = inputOf(form, "key_hash");
const result = byId("key");
const settings = byId("key-settings");

let isAdmin = false;
/** Whether the user may see the denials and the layers. */
let showsDetails = false;
/**
 * The key that is shown: `{ policy, key, key_hash }`. Once they are loaded, it also has its
 * `layers`, top first, and the `policyDetail` with the tiers.
 */
let current = null;
const keyGuard = new StaleGuard();
/** Each load also invalidates this one, so that a slow poll cannot hide the effect of an action. */
const loadGuard = new StaleGuard();

export const lookupPage = { setRole, open, refresh };

/** Enables the lookup for the role `admin`, `viewer` or `client`. */
function setRole(role) {
  isAdmin = role === "admin";
  showsDetails = canView(role);
  form.hidden = !showsDetails && role !== "client";
  update(byId("lookup-locked"), form.hidden && accessNotice(role, "a key's usage"));
  form.reset();
  // A client may not read denials, and so cannot search all policies for them.
  policyInput.required = !showsDetails;
  policyInput.placeholder = showsDetails ? "Any" : "";
  select(null);
}

async function open({ policy = "", key = "", key_hash = "" }, policies) {
  if (form.hidden) return;
  policyInput.value = policy;
  keyInput.value = key;
  hashInput.value = key_hash;
  keyInput.required = !key_hash;
  const name = key_hash ? { key_hash } : key && { key };
  select(policy && name ? { policy, ...name } : null);
  if (showsDetails && name && !policy) return searchPolicies(name, policies);
  if (!current) return;
  result.focus({ preventScroll: true });
  await refresh();
}

/** Removes everything about the previous key. `target` may be `null`. */
function select(target) {
  current = target;
  keyGuard.invalidate();
  loadGuard.invalidate();
  update(result, target && [keyHeading(target), html("p", { class: "muted" }, "Loading…")]);
  update(settings, target && placeholder("Loading…"));
  clearSearch();
  openDenials(showsDetails ? target : null);
  byId("key-details").hidden = !target || !showsDetails;
  byId("copy-link").hidden = true;
  update(byId("copy-result"));
  say(null);
}

async function refresh() {
  if (current && !current.isRefused) await Promise.all([load(), loadDenialsAndLink()]);
}

/** Only the response with the denials tells whether the key is secret, and so what a link may hold. */
async function loadDenialsAndLink() {
  const listed = await refreshDenials();
  if (!listed) return;
  // The text of a secret key does not stay on the page.
  if (listed.key_hash && !current.key_hash) location.replace(pageUrl("lookup", listed));
  else byId("copy-link").hidden = false;
}

async function load() {
  const target = current;
  loadGuard.invalidate();
  const isStale = loadGuard.watch();
  const readableLayers = showsDetails ? Object.keys(LAYERS) : [];
  const [usage, policy, ...layers] = await Promise.all([
    request(literalKeyPath("keys", target)),
    request(policyPath(target.policy)),
    ...readableLayers.map((layer) => request(literalKeyPath("overrides", target, layer))),
  ]);
  if (isStale()) return;

  target.isRefused = usage.isRefused;
  if (target.isRefused) byId("key-details").hidden = true;
  const failure = [policy, ...layers].find(({ ok, code }) => !ok && code !== "no-override");
  if (!failure) {
    target.policyDetail = policy.body;
    target.layers = layers.filter(({ ok }) => ok).map(({ body }) => body);
  }

  update(
    result,
    keyHeading(target, usage.ok && [tierTag(usage.body, target), verdict(usage.body)]),
    usage.ok ? describeUsage(usage.body, target) : errorMessage(usage.message),
    usage.ok && failure && errorMessage(failure.message),
    usage.ok && !showsDetails && html("p", { class: "muted" }, "You need a viewer or admin token to see this key's denials and overrides."),
  );
  // The buttons stay through an outage, because one of them may have the focus.
  if (showsDetails) update(settings, target.layers ? [layerList(target), isAdmin && resetButton()] : placeholder(failure.message));
}

const say = (message) => update(byId("key-message"), message);

const findLayer = ({ layers }, layer) => layers?.find((override) => override.layer === layer);

function tierTag({ tier }, { policyDetail, layers }) {
  if (tier) return tag(`tier ${tier}`);
  // Custom limits hide a tier that is set below them, so "no tier" could be untrue.
  const source = layers?.find((override) => override.layer !== "block" && (override.limits || override.tier));
  if (source?.limits) return tag("custom limits");
  return policyDetail?.tiers.length > 0 && tag("no tier");
}

function verdict({ limits, block }) {
  const verdictTag = (tone, text) => html("span", { id: "verdict", class: `tag ${tone}` }, text);
  if (block) return verdictTag("bad", "blocked");
  if (limits.length === 0) return verdictTag("good", "unlimited");
  return limits.some((limit) => limit.remaining === 0) && verdictTag("warn", "limit reached");
}

function describeUsage({ limits, block }, target) {
  if (!block && limits.length === 0) return html("p", {}, "All checks for this key are allowed.");
  return [
    block && html("p", {}, `All checks for this key are denied. The block ${describeExpiry(block)}.`),
    block && describeNote(findLayer(target, "block")),
    target.policyDetail?.shadow ? html("p", { class: "muted" }, SHADOW_MODE) : describeSpentQuota(limits),
    limits.some(({ used, limit }) => used > limit) &&
      html("p", { class: "muted" }, "This key has used more than its limit. That can happen if the limit was lowered, or if a cost was charged after the work was done."),
    limits.length > 0 && html("div", { class: "meters" }, limits.map(meter)),
  ];
}

function describeSpentQuota(limits) {
  const spent = limits.filter(({ remaining, resets_at_ms }) => remaining === 0 && resets_at_ms);
  if (spent.length === 0) return null;
  const resetsAt = Math.max(...spent.map(({ resets_at_ms }) => resets_at_ms));
  return html("p", {}, `This key has used up its quota, and is denied until ${format.minute(resetsAt)}.`);
}

/** All layers from the top down, including those that are not set, and the policy file below them. */
function layerList(target) {
  const source = target.layers.find(({ limits, tier }) => limits || tier)?.layer ?? "file";
  const item = (id, name, description, buttons) =>
    html(
      "li",
      { "data-id": id, class: id === source && "source" },
      html("div", {}, html("b", {}, name), " ", id === source && tag("Active", "good")),
      description,
      isAdmin && html("div", { class: "actions" }, buttons),
    );
  const items = Object.entries(LAYERS).map(([layer, name]) => {
    const override = findLayer(target, layer);
    return item(layer, name, describeLayer(override), layerButtons(layer, override));
  });
  const file = item("file", "Policy file", html("div", {}, policyLink(target.policy)));
  return html("ol", { id: "layers", "data-id": "layers", "aria-label": "Overrides and blocks, highest priority first" }, items, file);
}

function describeLayer(override) {
  if (!override) return html("div", { class: "muted" }, "not set");
  const expiry = html("div", { class: "caption" }, describeExpiry(override));
  return html("div", {}, describeSettings(override), expiry);
}

function layerButtons(layer, override) {
  const button = (action, verb) => {
    const label = `${verb} the ${LAYERS[layer].toLowerCase()}`;
    return html("button", { type: "button", "aria-label": label, "data-action": action, "data-layer": layer }, `${verb}…`);
  };
  return override ? [button("set", "Change"), button("remove", "Remove")] : [button("set", "Set")];
}

function resetButton() {
  return html("div", { "data-id": "reset" }, html("button", { type: "button", "data-action": "reset" }, "Reset usage…"));
}

function chooseAction({ action, layer }) {
  if (action === "reset") return RESET;
  const override = findLayer(current, layer);
  return action === "remove" ? removeLayer(override) : setLayer(layer, override, current.policyDetail);
}

// A key is named either by its text or by its hash.
form.addEventListener("input", ({ target }) => {
  if (target === keyInput) hashInput.value = "";
  if (target === hashInput) keyInput.value = "";
  keyInput.required = !hashInput.value;
});

form.addEventListener("submit", (event) => {
  event.preventDefault();
  const policy = policyInput.value.trim();
  // A key may begin or end with a space.
  const key = keyInput.value;
  if (looksLikeHash(key.trim())) {
    select(null);
    update(result, errorMessage("This looks like the hash of a key. Enter it in the field “Or its hash”."));
    return;
  }
  navigate(privateUrl("lookup", { policy, key, key_hash: hashInput.value.trim() }));
});

byId("copy-link").addEventListener("click", async () => {
  const { policy, key, key_hash } = current;
  const link = new URL(pageUrl("lookup", { policy, key, key_hash }), location.href).href;
  const isCopied = await copyText(link);
  if (!isCopied) history.replaceState(null, "", link);
  update(byId("copy-result"), isCopied ? "Link copied." : "Copy the link from the address bar.");
});

onClick(settings, (dataset) => {
  if (!dataset.action) return;
  const isStale = keyGuard.watch();
  say(null);
  confirmAction(current, chooseAction(dataset), async (message) => {
    if (!isStale()) await load();
    if (!isStale()) say(sentence(message));
  });
});
