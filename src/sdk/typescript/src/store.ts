// What the stores for other rate limiting libraries, their *hosts*, have in common.

import { createHash } from "node:crypto";
import type { Client } from "./client.js";
import {
  RateLimitExceededError,
  RateLimiterError,
  UnavailableError,
  UnknownReservationError,
} from "./errors.js";
import { isLongerThan, MAX_KEY_BYTES } from "./protocol.js";
import type { Reservation } from "./reservation.js";
import type { Decision } from "./types.js";

export const MAX_WINDOW_MS = 366 * 24 * 3_600_000;
/** A limit that is never reached, for keys that only count. */
export const UNREACHABLE_LIMIT = Number.MAX_SAFE_INTEGER;
/** A hit that is older than this stays counted. */
const REFUND_PERIOD_MS = 300_000;

/** The state of a key as hosts expect it: they deny a request if `hits > limit`. */
export interface Count {
  hits: number;
  resetAfterMs: number;
  /** Cancelling this refunds the hit. */
  reservation?: Reservation;
}

/** The hits of one key. */
export interface Counter {
  increment(): Promise<Count>;
  read(): Promise<Count>;
  reset(): Promise<void>;
}

export interface CounterOptions {
  /** A configured policy, or the name of an inline one. */
  policy: string;
  key: string;
  limit: number;
  windowMs: number;
  refundable: boolean;
}

/**
 * What a host does with the number of hits beyond the limit:
 *
 * - `ignored`: nothing, so they need not be counted.
 * - `reported`: it denies them all, and passes the number on or bans by it.
 */
export type Excess = "ignored" | "reported";

/**
 * Counts hits under an inline limit.
 *
 * Hosts expect every hit to be counted, but a node does not count what it denies. That excess goes
 * to a second policy: under a limit of 5, the eighth hit finds 5 permits used and an excess of 3.
 * One sliding window for both would never again admit a caller who stays above the rate.
 */
export class InlineCounter implements Counter {
  readonly #client: Client;
  readonly #options: CounterOptions;
  readonly #excess: Excess;
  readonly #excessPolicy: string;

  constructor(client: Client, options: CounterOptions, excess: Excess) {
    this.#client = client;
    this.#options = options;
    this.#excess = excess;
    this.#excessPolicy = `${options.policy}-excess`;
  }

  async increment(): Promise<Count> {
    const { limit, windowMs } = this.#options;
    if (limit === 0) return this.#countExcess(windowMs);

    const hit = await countHit(this.#client, this.#options, inlineLimit(limit, windowMs));
    const count = countOf(hit, limit);
    if (hit.decision.allowed) return count;
    if (hit.decision.source === "blocked") return { ...count, hits: UNREACHABLE_LIMIT };
    return this.#countExcess(count.resetAfterMs);
  }

  async read(): Promise<Count> {
    const { policy, limit } = this.#options;
    const admitted = await this.#readCount(policy);
    if (this.#excess === "ignored") return admitted;

    const excess = await this.#readCount(this.#excessPolicy);
    const hits = Math.max(admitted.hits, limit) + excess.hits;
    return admitted.hits < limit ? admitted : { ...admitted, hits };
  }

  async reset(): Promise<void> {
    const { policy, key, windowMs } = this.#options;
    const limit = inlineLimit(UNREACHABLE_LIMIT, windowMs);
    await Promise.all([
      this.#client.reset(policy, key, { limit, literal: true }),
      this.#client.reset(this.#excessPolicy, key, { limit, literal: true }),
    ]);
  }

  async #countExcess(retryAfterMs: number): Promise<Count> {
    const { limit, windowMs } = this.#options;
    const denial = { hits: limit + 1, resetAfterMs: retryAfterMs };
    if (this.#excess === "ignored") return denial;

    try {
      const { decision, reservation } = await countHit(
        this.#client,
        { ...this.#options, policy: this.#excessPolicy },
        inlineLimit(UNREACHABLE_LIMIT, windowMs),
      );
      const hits = limit + Math.max(1, usedPermits(decision));
      return { hits, resetAfterMs: retryAfterMs, reservation };
    } catch {
      // The request is known to be over the limit, so the host must not get to fail open.
      return denial;
    }
  }

  #readCount(policy: string): Promise<Count> {
    return readCount(this.#client, policy, this.#options.key, this.#options.windowMs);
  }
}

/** Counts hits under a configured policy. The host's limit only sets the scale of `hits`. */
export class PolicyCounter implements Counter {
  readonly #client: Client;
  readonly #options: CounterOptions;

  constructor(client: Client, options: CounterOptions) {
    this.#client = client;
    this.#options = options;
  }

  async increment(): Promise<Count> {
    return countOf(await countHit(this.#client, this.#options), this.#options.limit);
  }

  async read(): Promise<Count> {
    const { policy, key, limit } = this.#options;
    const { limits, block } = await this.#client.usage(policy, key, { literal: true });
    if (block)
      return { hits: limit + 1, resetAfterMs: block.expiresInMs ?? this.#options.windowMs };

    const [tightest] = limits.toSorted((a, b) => a.remaining - b.remaining);
    if (!tightest) return { hits: 0, resetAfterMs: 0 };
    return {
      hits: Math.max(0, limit - tightest.remaining),
      resetAfterMs: roundToWindow(tightest.resetAfterMs, tightest.windowMs),
    };
  }

  reset(): Promise<void> {
    return this.#client.reset(this.#options.policy, this.#options.key, { literal: true });
  }
}

interface Hit {
  decision: Decision;
  reservation?: Reservation;
}

export async function countHit(
  client: Client,
  options: CounterOptions,
  limit?: string,
  cost = 1,
): Promise<Hit> {
  const { policy, key, windowMs, refundable } = options;
  if (refundable) {
    try {
      const ttlMs = Math.min(windowMs, REFUND_PERIOD_MS);
      const reservation = await client.reserve(policy, key, {
        limit,
        cost,
        ttlMs,
        autoRenew: false,
      });
      return { decision: reservation.decisions[0] as Decision, reservation };
    } catch (error) {
      if (error instanceof RateLimitExceededError) {
        return { decision: error.result.decisions[0] as Decision };
      }
      // Beyond the bound on a key's open reservations, hits are counted without a refund.
      const isFull = error instanceof RateLimiterError && error.code === "too-many-reservations";
      if (!isFull) throw error;
    }
  }
  return { decision: await client.check(policy, key, { limit, cost }) };
}

function countOf({ decision, reservation }: Hit, limit: number): Count {
  const { allowed, remaining, windowMs } = decision;
  if (failedOpen(decision)) return { hits: 1, resetAfterMs: 0 };
  if (!allowed) {
    // A hit that may be refunded is an open reservation, which makes `retryAfterMs` a mere hint.
    const waitMs = Math.max(decision.retryAfterMs, decision.replenishAfterMs);
    return { hits: limit + 1, resetAfterMs: roundToWindow(waitMs, windowMs) };
  }
  // Hosts count down from the oldest hit. But express-rate-limit refunds nothing after the reset
  // time, so a hit that may be refunded reports its own expiry.
  const resetAfterMs = reservation ? decision.resetAfterMs : decision.replenishAfterMs;
  return {
    hits: Math.max(1, limit - remaining),
    resetAfterMs: roundToWindow(resetAfterMs, windowMs),
    reservation,
  };
}

/** Reads an inline key. Unlike `usage`, a check of cost 0 is batched and obeys `onUnavailable`. */
export async function readCount(
  client: Client,
  policy: string,
  key: string,
  windowMs: number,
): Promise<Count> {
  const limit = inlineLimit(UNREACHABLE_LIMIT, windowMs);
  const decision = await client.check(policy, key, { limit, cost: 0 });
  return { hits: usedPermits(decision), resetAfterMs: Math.min(decision.resetAfterMs, windowMs) };
}

/** Returns the count of a key whose limit is `UNREACHABLE_LIMIT`. */
export function usedPermits(decision: Decision): number {
  return failedOpen(decision) ? 0 : UNREACHABLE_LIMIT - decision.remaining;
}

/** Throws for a degraded denial: hosts would report it as 429, but an outage is a 503. */
export function failedOpen({ source, allowed }: Decision): boolean {
  if (source !== "degraded") return false;
  if (allowed) return true;
  const details = { code: "unavailable", mayHaveCounted: true, failsClosed: true };
  throw new UnavailableError("the rate limiter is unavailable", details);
}

/**
 * Handles an error for a host that is set to ignore its store's errors, and admit the request.
 *
 * That is right for an outage, which is rethrown. But a wrong token, or a flood of new keys, must
 * not lift the limit, and the host would swallow whatever we throw here. So we return a `hits` that
 * throws when it is used as a number. The host does that after its `try` block, from where the error
 * reaches the application's error handler.
 */
export function failOpenOnlyInOutage(error: unknown): Count {
  if (error instanceof UnavailableError && !error.failsClosed) throw error;
  const hits = {
    [Symbol.toPrimitive]() {
      throw error;
    },
  };
  return { hits: hits as unknown as number, resetAfterMs: 0 };
}

/** Refunds hits. A host never learns that one stays counted, so this warns once for each reason. */
export class Refunds {
  readonly #warn: (message: string) => void;
  readonly #loggedReasons = new Set<string>();

  constructor(warn: (message: string) => void) {
    this.#warn = warn;
  }

  /** Never rejects. The client itself logs an outage, and tries again in the background. */
  async refund({ reservation }: Count): Promise<void> {
    try {
      await reservation?.cancel();
    } catch (error) {
      if (error instanceof UnknownReservationError) {
        this.refuse("a request can be refunded only within its window, and for five minutes");
      } else if (error instanceof RateLimiterError && !(error instanceof UnavailableError)) {
        this.refuse(`the call failed with the code ${error.code}`);
      }
    }
  }

  refuse(reason: string): void {
    if (this.#loggedReasons.has(reason)) return;
    this.#loggedReasons.add(reason);
    this.#warn(`rate limiter refunded nothing: ${reason}`);
  }
}

/**
 * A node keeps a grant until its bucket ends, up to 1/120 of the window late, so a host would show
 * 61 s for a minute. A time far beyond the window, such as that of a block, stays as it is.
 */
export function roundToWindow(timeMs: number, windowMs: number): number {
  const isRounding = timeMs <= windowMs * 1.02 + 1;
  return isRounding ? Math.min(timeMs, windowMs) : timeMs;
}

export function inlineLimit(limit: number, windowMs: number): string {
  return `${limit}/${windowMs}ms`;
}

/** Hashes a key that a node would reject, since hosts accept any string. */
export function storeKey(key: string): string {
  const isValid = key !== "" && !isLongerThan(key, MAX_KEY_BYTES) && !/\p{Surrogate}/u.test(key);
  return isValid ? key : createHash("sha256").update(key).digest("hex");
}

/** Returns how many hits pass a host's `hits > value`, where `value` may be 2.5, "5" or infinite. */
export function parseLimit(option: string, value: unknown): number {
  const limit = Math.floor(Number(value));
  if (Number.isNaN(limit)) throw new RangeError(`${option} must be a number, but is ${value}`);
  return Math.min(Math.max(0, limit), UNREACHABLE_LIMIT);
}

export function parseWindow(option: string, value: unknown): number {
  const windowMs = Math.ceil(Number(value));
  if (windowMs >= 1 && windowMs <= MAX_WINDOW_MS) return windowMs;
  throw new RangeError(`${option} must be between 1 ms and 366 days, but is ${value}`);
}
