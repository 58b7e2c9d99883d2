// Calls the HTTP API of the node that serves the console.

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
  set(value) {
    sessionStorage.setItem(TOKEN_ITEM, value);
    token.guard.invalidate();
  },
  clear() {
    sessionStorage.removeItem(TOKEN_ITEM);
    token.guard.invalidate();
  },
};

/** Whether `role` may read overrides, denials, lists of keys and the policy file. */
export const canView = (role) => role === "viewer" || role === "admin";

/**
 * Sends a request, and never throws. Returns `{ ok, status, body }`, and after a failure also the
 * problem's `code` and a `message`. The status is 0 if there was no usable response. `parse` turns
 * the text of a successful response into the `body`, which is `null` if there is no content.
 *
 * After `isRefused`, polling should stop: asking again would not help, and the node logs every
 * refused token.
 */
export async function request(path, { method = "GET", body = undefined, bearer = token.get(), parse = JSON.parse } = {}) {
  /** @type {Record<string, string>} */
  const headers = {};
  if (bearer) headers.Authorization = `Bearer ${bearer}`;
  if (body) headers["Content-Type"] = "application/json";
  try {
    const response = await fetch(path, {
      method,
      headers,
      body: JSON.stringify(body),
      cache: "no-store",
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    const { ok, status } = response;
    const text = await response.text();
    const hasContent = method !== "HEAD" && status !== 204;
    if (ok) return { ok, status, body: hasContent ? parse(text) : null };
    // A proxy in front of the node does not answer with problem details.
    const isProblem = text && response.headers.get("Content-Type")?.includes("json");
    const { code, detail = `the request failed with HTTP status ${status}` } = isProblem ? JSON.parse(text) : {};
    const isRefused = status >= 400 && status < 500;
    return { ok, status, code, isRefused, message: `${detail[0].toUpperCase()}${detail.slice(1)}.` };
  } catch {
    return { ok: false, status: 0, message: "The node did not respond." };
  }
}

export const policyPath = (policy) => `v1/cluster/policies/${encodeURIComponent(policy)}`;

export const looksLikeHash = (text) => /^hash:[0-9a-f]{32}-[0-9a-f]{8}$/.test(text);

/** Names a key that the node has listed. There, a key that looks like a hash always is one. */
export function listedKey({ policy, key }) {
  return looksLikeHash(key) ? { policy, key_hash: key } : { policy, key };
}

/** The key goes in the query, because browsers remove the path segments `.` and `..`. */
export function keyPath(resource, { policy, key, key_hash }, layer) {
  const query = key_hash ? `key_hash=${encodeURIComponent(key_hash)}` : `key=${encodeURIComponent(key)}`;
  const path = `v1/${resource}/${encodeURIComponent(policy)}?${query}`;
  return layer ? `${path}&layer=${layer}` : path;
}

/**
 * The path for a GET or a DELETE that is about one key. The lookup form has already refused
 * a hash in place of a text, so a text that resembles one comes from a listing or a link.
 */
export function literalKeyPath(resource, target, layer) {
  const path = keyPath(resource, target, layer);
  return target.key_hash ? path : `${path}&literal=true`;
}
