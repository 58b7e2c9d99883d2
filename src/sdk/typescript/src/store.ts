// What the stores for other rate limiting libraries have in common.

import { createHash } from "node:crypto";
import { UnavailableError } from "./errors.js";
import { isLongerThan, MAX_KEY_BYTES } from "./protocol.js";
import type { Decision, Usage } from "./types.js";

/** The state of a key as such libraries expect it: they deny a request if `hits > limit`. */
export interface Counter {
  hits: number;
  resetAfterMs: number;
}

/**
 * Hashes a key that a node would reject. These libraries can be told to ignore a store's errors,
 * and a client could then bypass the limit by choosing such a key.
 */
export function storeKey(key: string): string {
  const isValid = key !== "" && !isLongerThan(key, MAX_KEY_BYTES) && !/\p{Surrogate}/u.test(key);
  return isValid ? key : createHash("sha256").update(key).digest("hex");
}

export function inlineLimit(limit: number, windowMs: number): string {
  return `${limit}/${windowMs}ms`;
}

export function counterOfDecision(decision: Decision, limit: number): Counter {
  const { allowed, source, remaining, resetAfterMs, retryAfterMs } = decision;
  if (allowed) {
    return { hits: source === "degraded" ? 1 : Math.max(1, limit - remaining), resetAfterMs };
  }
  if (source === "degraded") {
    // These libraries would report a denial as 429, but an outage is a 503.
    const details = { code: "unavailable", mayHaveCounted: true };
    throw new UnavailableError("the rate limiter is unavailable", details);
  }
  return { hits: limit + 1, resetAfterMs: retryAfterMs };
}

export function counterOfUsage(usages: Usage[], limit: number): Counter {
  const [tightest] = usages.toSorted((a, b) => a.remaining - b.remaining);
  const { remaining = limit, resetAfterMs = 0 } = tightest ?? {};
  return { hits: Math.max(0, limit - remaining), resetAfterMs };
}
