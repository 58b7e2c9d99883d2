// @ts-check
// Calls the HTTP API of the node that serves the console.

/** @import { Body, Method, Options, Policy, Reply, Route } from "./types" */

const TIMEOUT_MS = 8000;
const TOKEN_ITEM = "ratelimit-token";

/**
 * Tells whether a response has become stale while it was on its way. For example, if the user looks
 * up `alice` and then `bob`, a slow response about `alice` must not appear on the page of `bob`.
 */
export class StaleGuard {
  #generation = 0;

  /** Makes the responses to all requests so far stale. */
  invalidate() {
    this.#generation += 1;
  }

  /** Call this before a request. It returns the function `isStale`, to call after the response. */
  watch() {
    const generation = this.#generation;
    return () => generation !== this.#generation;
  }
}

/** The token of this tab. It is never put in a cookie, so no other site can make use of it. */
export const token = {
  guard: new StaleGuard(),
  get: () => sessionStorage.getItem(TOKEN_ITEM),
  /** @param {string} value */
  set(value) {
    sessionStorage.setItem(TOKEN_ITEM, value);
    token.guard.invalidate();
  },
  clear() {
    sessionStorage.removeItem(TOKEN_ITEM);
    token.guard.invalidate();
  },
};

/**
 * Whether `role` may read overrides, denials, lists of keys and the policy file.
 * @param {string} role
 */
export const canView = (role) => role === "viewer" || role === "admin";

/**
 * Sends a request for an operation of the OpenAPI document, and never throws.
 * @template {Method} M
 * @template {Route} R
 * @param {M} method
 * @param {R} route
 * @param {Options<M, R>} [options]
 * @returns {Promise<Reply<Body<M, R>>>}
 */
export async function request(method, route, { path, query, headers, body, bearer = token.get() } = {}) {
  const allHeaders = new Headers(presentEntries(headers));
  if (bearer) allHeaders.set("Authorization", `Bearer ${bearer}`);
  if (body) allHeaders.set("Content-Type", "application/json");
  try {
    const response = await fetch(relativeUrl(route, path, query), {
      method: method.toUpperCase(),
      headers: allHeaders,
      body: JSON.stringify(body),
      cache: "no-store",
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    const { ok, status } = response;
    const text = await response.text();
    const type = response.headers.get("Content-Type") ?? "";
    // A proxy in front of the node may answer with a page of its own, even with the status 200.
    if (ok && type.includes("html")) return { ok: false, status: 0, isRefused: false, message: "A proxy has answered instead of the node." };
    const content = text && type.includes("json") ? JSON.parse(text) : text;
    if (ok) return { ok, status, body: content };
    const { code, detail = `the request failed with HTTP status ${status}` } = content;
    return { ok, status, code, isRefused: status === 401 || status === 403, message: toSentence(detail) };
  } catch {
    return { ok: false, status: 0, isRefused: false, message: "The node did not respond." };
  }
}

/**
 * It has no leading slash, so that a proxy can serve the console under any path.
 * @param {string} route
 * @param {unknown} path
 * @param {unknown} query
 */
function relativeUrl(route, path, query) {
  const values = Object.fromEntries(presentEntries(path));
  const filled = route.slice(1).replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(values[name]));
  const search = new URLSearchParams(presentEntries(query));
  return search.size > 0 ? `${filled}?${search}` : filled;
}

/**
 * @param {unknown} parameters
 * @returns {[string, string][]}
 */
function presentEntries(parameters) {
  const entries = Object.entries(parameters ?? {}).filter(([, value]) => value !== undefined && value !== "");
  return entries.map(([name, value]) => [name, String(value)]);
}

/**
 * The node's messages begin in lower case, and have no full stop.
 * @param {string} message
 */
export const toSentence = (message) => `${message[0].toUpperCase()}${message.slice(1)}.`;

/**
 * @param {string} policy
 * @returns {Promise<Reply<Policy>>}
 */
export const readPolicy = (policy) => request("get", "/v1/cluster/policies/{policy}", { path: { policy } });
