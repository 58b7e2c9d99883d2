// @ts-check
// The page of one key: reads the form, polls the node's explanation, and offers the admin actions.

/** @import { Explanation, KeyName, Layer, Policy, RecentDenials, Reply, Target } from "./types" */
import { confirmChange, confirmRemoval, confirmReset } from "./actions.js";
import { canView, readPolicy, request, StaleGuard } from "./api.js";
import { describeCause, openDenials, refreshDenials } from "./denials.js";
import { byId, copyText, html, inputOf, onClick, sentence, update } from "./dom.js";
import { describeKey, keyTags } from "./explanation.js";
import { describeOtherKeys } from "./file-advice.js";
import { fieldText, isInline, isNetwork, keyParameters, listedKey, looksLikeHash, unescapeKey } from "./key-names.js";
import { clearSearch, retrySearch, searchPolicies } from "./key-search.js";
import { findLayer, layerList, resetButton } from "./key-settings.js";
import { currentRoute, navigate, pageUrl, privateUrl } from "./router.js";
import { accessNotice, errorMessage, keyHeading, placeholder, warning } from "./widgets.js";

/**
 * The key that is shown, and the latest that the node has said about it.
 * @typedef {object} Lookup
 * @property {Target} target
 * @property {boolean} isTyped Whether its text comes from the user, and may therefore be a secret.
 * @property {Reply<Explanation>} [reply]
 * @property {{ explanation: Explanation, readAt: number }} [known] From the latest reply that had one.
 * @property {Policy} [policy]
 * @property {RecentDenials} [denials]
 * @property {boolean} [needsText] Whether the key is secret, but its hash does not tell its limits.
 * @property {boolean} [isInUse] Whether the node has had anything for the key with this very text.
 */

const INLINE_LIMIT = "The callers of this key send its limits with each check, so the nodes do not know them.";

const form = /** @type {HTMLFormElement} */ (byId("lookup-form"));
const policyInput = inputOf(form, "policy");
const keyInput = inputOf(form, "key");
const hashInput = inputOf(form, "key_hash");
const result = byId("key");
const settings = byId("key-settings");

let isAdmin = false;
/** Whether the user may see the denials and the layers. */
let showsDetails = false;
/** @type {Lookup | null} */
let current = null;
/** Each load invalidates the earlier ones, so that a slow poll cannot hide the effect of an action. */
const loadGuard = new StaleGuard();

export const lookupPage = { setRole, open, refresh };

/**
 * Enables the lookup for the role `admin`, `viewer` or `client`.
 * @param {string} role
 */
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

/**
 * `typed` is what the user has entered for `key`, if that had escapes.
 * @param {Record<string, string>} params
 * @param {{ name: string }[]} policies
 */
async function open({ policy = "", key = "", key_hash = "", typed = "" }, policies) {
  if (form.hidden) return;
  /** @type {KeyName} */
  const name = key_hash ? { key_hash } : { key };
  const hasName = Boolean(key_hash || key);
  policyInput.value = policy;
  fillName(name);
  select(policy && hasName ? { target: { policy, ...name }, isTyped: currentRoute().isPrivate } : null);
  if (typed) offerLiteralReading(policy, typed);
  if (showsDetails && hasName && !policy) return searchPolicies(name, policies);
  if (!current) return;
  result.focus({ preventScroll: true });
  await refresh();
}

/** @param {KeyName} name */
function fillName({ key = "", key_hash = "" }) {
  keyInput.value = currentRoute().params.typed && key ? currentRoute().params.typed : fieldText(key);
  hashInput.value = key_hash;
  keyInput.required = !key_hash;
}

/**
 * `CORP\tom` may be a key with a tab as a list shows it, or a key with a backslash as a log has it.
 * @param {string} policy
 * @param {string} typed
 */
function offerLiteralReading(policy, typed) {
  const link = html("a", { href: privateUrl("lookup", { policy, key: typed }) }, "Look up the text with its backslashes instead.");
  update(byId("key-reading"), "Your text was read as the console writes keys, so each escape stands for one character. ", link);
}

/**
 * Removes everything about the previous key.
 * @param {Lookup | null} lookup
 */
function select(lookup) {
  current = lookup;
  loadGuard.invalidate();
  // Only the node knows whether the key's text may be shown.
  update(result, lookup && html("p", { class: "muted" }, "Loading…"));
  clearSearch();
  openDenials(lookup && showsDetails ? lookup.target : null);
  byId("key-details").hidden = true;
  byId("copy-link").hidden = true;
  for (const id of ["key-settings", "key-reading", "key-message", "copy-result"]) update(byId(id));
}

async function refresh() {
  if (current && !current.reply?.isRefused) await load(current);
  await retrySearch();
}

/** @param {Lookup} lookup */
async function load(lookup) {
  const { target } = lookup;
  loadGuard.invalidate();
  const isStale = loadGuard.watch();
  const denialsRead = refreshDenials();
  const [reply, policy, denials] = await Promise.all([
    isInline(target.policy) ? explainInline(target, denialsRead) : explain(target),
    isInline(target.policy) ? undefined : readPolicy(target.policy),
    denialsRead,
  ]);
  if (isStale()) return;

  lookup.reply = reply?.response;
  if (reply?.response.ok) lookup.known = { explanation: reply.response.body, readAt: reply.readAt };
  lookup.policy = policy?.body ?? lookup.policy;
  lookup.denials = denials ?? lookup.denials;
  lookup.isInUse ||= isListed(lookup) || lookup.known?.explanation.usage?.limits.some(({ used }) => used > 0);
  show(lookup);
  await switchToHash(lookup);
}

/**
 * Names a secret key by its hash from now on, because a proxy may log the URLs of requests. Its text
 * stays only if that decides which prefix of the policy file applies.
 * @param {Lookup} lookup
 */
async function switchToHash(lookup) {
  const explanation = lookup.reply?.body;
  const isSecretText = lookup.target.key && explanation && explanation.key === explanation.key_hash && !explanation.looks_like;
  if (!isSecretText || !showsDetails || lookup.needsText || isInline(lookup.target.policy)) return;

  const byHash = { policy: lookup.target.policy, key_hash: explanation.key_hash };
  const { response } = await explain(byHash);
  if (current !== lookup || !response.ok) return;
  lookup.needsText = response.body.settings?.limits_from === "unknown";
  if (lookup.needsText) return;
  lookup.target = byHash;
  openDenials(byHash);
  await refreshDenials();
}

/**
 * @param {Target} target
 * @param {string} [limit]
 */
async function explain(target, limit) {
  const { path, query } = keyParameters(target);
  const response = await request("get", "/v1/explanations/{policy}", { path, query: { ...query, limit: limit ? [limit] : undefined } });
  return { response, readAt: performance.now() };
}

/**
 * Explains an inline key under the limit that has denied it last, if one has. That needs its text.
 * @param {Target} target
 * @param {Promise<RecentDenials | undefined>} denialsRead
 */
async function explainInline(target, denialsRead) {
  const limit = (await denialsRead)?.denials.find(({ cause }) => cause.limit)?.cause.limit;
  return limit && target.key ? explain(target, limit) : undefined;
}

/**
 * Whether the node shows the key in its lists.
 * @param {Lookup} lookup
 */
function isListed({ known, denials }) {
  const lists = [known?.explanation.settings?.overrides, denials?.denials, denials?.shadow_denials];
  return lists.some((list) => list?.length);
}

/**
 * The key as the node names it, once it has.
 * @param {Lookup} lookup
 */
const shownKey = ({ known, denials }) => known?.explanation.key ?? denials?.key;

/** @param {Lookup} lookup */
function show(lookup) {
  const { target, reply, known, policy } = lookup;
  const key = shownKey(lookup);
  const meant = known?.explanation.looks_like;
  const isKey = !meant || Boolean(lookup.isInUse);
  const present = isKey ? reply?.body : undefined;
  update(
    result,
    key && keyHeading({ policy: target.policy, key }, present && keyTags(present, policy)),
    known && meant && describeOtherKeys(meant, known.explanation),
    meant && isKey && html("p", {}, html("b", {}, "This very text is also in use as a key. The rest of the page is about that one key.")),
    isInline(target.policy) && html("p", { class: "muted" }, INLINE_LIMIT, present && " This page uses the limit that has denied it last."),
    present && describeKey(present, policy),
    reply && !reply.ok && errorMessage(reply.message),
    present && !showsDetails && html("p", { class: "muted" }, "You need a viewer or admin token to see this key's denials and overrides."),
  );

  const isInvalid = reply?.status === 400 || reply?.status === 404;
  byId("key-details").hidden = !showsDetails || !isKey || isInvalid;
  byId("copy-link").hidden = !showsDetails || !linkTarget(lookup);
  if (showsDetails) update(settings, describeSettings(lookup));

  // The text of a secret key does not stay on the page.
  if (key && looksLikeHash(key) && unescapeKey(keyInput.value) === target.key && showsDetails && isKey) {
    fillName({ key_hash: key });
    history.replaceState(null, "", pageUrl("lookup", { policy: target.policy, key_hash: key }));
  }
}

/** @param {Lookup} lookup */
function describeSettings({ target, reply, known }) {
  const reset = isAdmin && known && resetButton(known.explanation.usage);
  if (isInline(target.policy)) return [html("p", { class: "muted" }, "A key of an inline limit has no overrides."), reset];
  if (!known?.explanation.settings) return [placeholder("The key's overrides could not be read.")];
  // The buttons stay through an outage, because one of them may have the focus.
  const outage = !reply?.ok && warning("This may be out of date, because the key cannot be read now.");
  return [outage, layerList(target.policy, known.explanation.settings, isAdmin), reset];
}

/**
 * How a link may name the key. A policy that does not hide a typed text proves nothing, because the
 * text may be the secret key of another. So a link has it only if the node lists it anyway.
 * @param {Lookup} lookup
 * @returns {Target | undefined}
 */
function linkTarget(lookup) {
  const { policy } = lookup.target;
  const key = shownKey(lookup);
  if (!key) return undefined;
  const isAddress = isNetwork(key) || /^(\d+\.){3}\d+(\/\d+)?$/.test(key);
  if (!lookup.isTyped || isAddress || isListed(lookup)) return listedKey({ policy, key });
  const explanation = lookup.known?.explanation;
  return explanation && !explanation.looks_like ? { policy, key_hash: explanation.key_hash } : undefined;
}

/**
 * Reloads the key after an action, and says what the action has done.
 * @param {Lookup} lookup
 * @param {string} message
 * @param {boolean} wasMeantToFree
 */
async function reportChange(lookup, message, wasMeantToFree) {
  if (current === lookup) await load(lookup);
  if (current !== lookup) return;
  const next = lookup.reply?.body?.next_check;
  const obstacle = message && wasMeantToFree && next?.allowed === false && next.cause;
  update(byId("key-message"), sentence(message), obstacle ? ` The key is still denied. ${describeCause(obstacle)}.` : null);
}

// A key is named either by its text or by its hash.
form.addEventListener("input", ({ target }) => {
  if (target === keyInput) hashInput.value = "";
  if (target === hashInput) keyInput.value = "";
  keyInput.required = !hashInput.value;
});

form.addEventListener("submit", (event) => {
  event.preventDefault();
  // A key may begin or end with a space.
  const text = keyInput.value;
  if (looksLikeHash(text.trim())) {
    select(null);
    update(result, errorMessage("This looks like the hash of a key. Enter it in the field “Or its hash”."));
    return;
  }
  const key = unescapeKey(text);
  const params = { policy: policyInput.value.trim(), key, key_hash: hashInput.value.trim(), typed: key === text ? "" : text };
  navigate(privateUrl("lookup", params));
});

byId("copy-link").addEventListener("click", async () => {
  const target = current && linkTarget(current);
  if (!target) return;
  const link = new URL(pageUrl("lookup", target), location.href).href;
  const isCopied = await copyText(link);
  if (!isCopied) history.replaceState(null, "", link);
  const done = isCopied ? "Link copied." : "Copy the link from the address bar.";
  update(byId("copy-result"), target.key_hash ? `${done} It names the key by its hash.` : done);
});

onClick(settings, ({ action, layer }) => {
  const lookup = current;
  if (!action || !lookup?.known) return;
  const { explanation, readAt } = lookup.known;
  const wasMeantToFree = action === "reset" || (action === "remove" && layer === "block");
  const subject = {
    target: lookup.target,
    shownKey: explanation.key,
    /** @param {string} message */
    onChange: (message) => reportChange(lookup, message, wasMeantToFree),
  };
  const seen = findLayer(explanation.settings, layer ?? "");
  update(byId("key-message"));
  if (action === "reset") confirmReset(subject);
  else if (action === "remove" && seen) confirmRemoval(subject, seen.layer, seen);
  else confirmChange(subject, /** @type {Layer} */ (layer), seen, lookup.policy?.tiers ?? [], readAt);
});
