// Elements that several pages use.

import { html, sentence } from "./dom.js";
import { escapeKey, listedKey } from "./key-names.js";
import { pageUrl } from "./router.js";

/** Stands for all inline policies, which have traffic but no settings or listed keys. */
export const INLINE_POLICIES = "(inline)";

/** Stands for all policies that callers have named, but that do not exist. */
export const UNKNOWN_POLICIES = "(unknown)";

/** `tone` is `good`, `warn`, `bad` or empty. */
export const tag = (text, tone = "") => html("span", { class: `tag ${tone}` }, text);

export const SHADOW_MODE = "This policy is in shadow mode, so its limits are not enforced. A key is still denied if it is paused, or if an admin or the policy file blocks it.";

export const shadowTag = () => html("span", { class: "tag", title: SHADOW_MODE }, "shadow mode");

/** The limits of a policy or a tier as in the policy file, such as `100/min, 30/min shadow`. */
export function describeLimits({ limits, shadow_limits }) {
  return [...limits, ...shadow_limits.map((limit) => `${limit} shadow`)].join(", ");
}

/** Stands in for content that is absent, and says why. */
export function placeholder(text, button) {
  return html("div", { class: "placeholder" }, html("p", {}, sentence(text)), button);
}

/** A box that says what a page lacks. It is left out if all `texts` are false. */
export function warning(...texts) {
  const paragraphs = texts.filter(Boolean).map((text) => html("p", {}, sentence(text)));
  return paragraphs.length > 0 && html("div", { "data-id": "warnings", class: "notice warn" }, html("div", {}, paragraphs));
}

export const errorMessage = (text) => html("p", { class: "error", role: "alert" }, sentence(text));

/** Says why a user with this role cannot see `subject`, such as "these keys". */
export function accessNotice(role, subject) {
  switch (role) {
    case "probe":
      return placeholder(`To see ${subject}, open the console at the node's main HTTP address.`);
    case "anonymous": {
      const signIn = html("button", { type: "button", "data-sign-in": true }, "Sign in");
      return placeholder(`Sign in to see ${subject}.`, signIn);
    }
    case "client":
      return placeholder(`You need a viewer or admin token to see ${subject}.`);
    default:
      return placeholder("Loading…");
  }
}

export function keyLink({ policy, key }) {
  return html("a", { href: pageUrl("lookup", listedKey({ policy, key })), class: "key" }, escapeKey(key));
}

export const policyLink = (policy) => html("a", { href: pageUrl("policy", { policy }) }, policy);

/**
 * @param {{ policy: string, key: string }} name
 * @param {unknown[]} [tags]
 */
export function keyHeading({ policy, key }, tags) {
  return html(
    "header",
    {},
    html("h3", {}, html("span", { class: "key" }, escapeKey(key))),
    html("span", { class: "caption" }, `policy ${policy}`),
    tags,
  );
}

export const column = (name, className) => html("th", { scope: "col", class: className }, name);

export function table(columns, rows) {
  return html("table", {}, html("thead", {}, html("tr", {}, columns)), html("tbody", {}, rows));
}
