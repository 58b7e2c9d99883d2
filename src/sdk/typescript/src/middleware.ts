// The part of the middleware that does not depend on a framework.

import type { Client } from "./client.js";
import { InvalidRequestError, type RateLimiterError, UnavailableError } from "./errors.js";
import { rateLimitHeaders } from "./headers.js";
import type { AtomicDecision, Check } from "./types.js";

type Computed<Request, T> = (request: Request) => T | Promise<T>;

/** Describes how to derive a check from a request. */
export interface Rule<Request> {
  policy: string | Computed<Request, string>;
  /** A request whose key is missing or too long is rejected with 400; see `skip`. */
  key: Computed<Request, string | undefined>;
  /** Defaults to 1. */
  cost?: number | Computed<Request, number>;
  limit?: Check["limit"];
  /** Exempts a request from this rule. */
  skip?: Computed<Request, boolean>;
}

/** Why a request is rejected. */
export interface Rejection {
  /** 429 if it is over a limit, 503 during an outage, and 400 if its key or cost is invalid. */
  status: 400 | 429 | 503;
  /** The body of the default response. */
  message: string;
  decision?: AtomicDecision;
  error?: RateLimiterError;
}

interface Verdict {
  headers: Record<string, string>;
  decision?: AtomicDecision;
  rejection?: Rejection;
}

const UNAVAILABLE = { status: 503, message: "Service Unavailable" } as const;
const DENIED = { status: 429, message: "Too Many Requests" } as const;
const INVALID = { status: 400, message: "The rate limit key or cost is invalid" } as const;
/** Keys and costs come from the incoming request, so these are its sender's fault. */
const SENDER_ERRORS = ["key-empty", "key-too-long", "cost-above-limit"];

export async function evaluate<Request>(
  client: Client,
  rules: Rule<Request> | readonly Rule<Request>[],
  request: Request,
): Promise<Verdict> {
  const checks: Check[] = [];
  for (const { policy, key, cost, limit, skip } of [rules].flat()) {
    if (await skip?.(request)) continue;
    checks.push({
      policy: typeof policy === "function" ? await policy(request) : policy,
      key: (await key(request)) ?? "",
      cost: typeof cost === "function" ? await cost(request) : cost,
      limit,
    });
  }
  if (checks.length === 0) return { headers: {} };
  try {
    const decision = await client.checkAll(checks);
    const headers = rateLimitHeaders(decision);
    if (decision.allowed) return { headers, decision };
    const isOutage = decision.decisions.every((each) => each.allowed || each.source === "degraded");
    return { headers, decision, rejection: { ...(isOutage ? UNAVAILABLE : DENIED), decision } };
  } catch (error) {
    if (error instanceof UnavailableError) {
      return { headers: { "Retry-After": "1" }, rejection: { ...UNAVAILABLE, error } };
    }
    if (error instanceof InvalidRequestError && SENDER_ERRORS.includes(error.code)) {
      return { headers: {}, rejection: { ...INVALID, error } };
    }
    throw error;
  }
}
