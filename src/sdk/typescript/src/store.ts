// What the stores for other rate limiting libraries have in common.

import { UnavailableError } from "./errors.js";
import type { Decision, Usage } from "./types.js";

/** The state of a key as such libraries expect it: they deny a request if `hits > limit`. */
export interface Counter {
  hits: number;
  resetAfterMs: number;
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
