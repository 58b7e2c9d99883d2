import { AsyncLocalStorage } from "node:async_hooks";
import type { ClientRateLimitInfo, Options, Store } from "express-rate-limit";
import type { Client } from "./client.js";
import { InvalidRequestError } from "./errors.js";
import type { Reservation } from "./reservation.js";
import { type Counter, counterOfDecision, counterOfUsage, inlineLimit, storeKey } from "./store.js";
import type { Decision } from "./types.js";

/** A request that takes longer than this stays counted, even if it should be skipped. */
const REFUND_PERIOD_MS = 300_000;

export interface StoreOptions {
  /**
   * A configured policy to apply; give the middleware the same `limit`, for its headers. By default
   * the middleware's `limit` and `windowMs` are sent inline, which needs `allow_inline_limits`.
   */
  policy?: string;
  /** Is prepended to keys, to separate limiters that have the same policy or the same numbers. */
  prefix?: string;
}

interface Hit {
  key: string;
  reservation?: Reservation;
}

/** A store for express-rate-limit. Each middleware needs its own instance. */
export class RateLimitStore implements Store {
  readonly localKeys = false;
  /** Identifies this store's counts, for the middleware's detection of double counting. */
  prefix = "";
  readonly #client: Client;
  readonly #options: StoreOptions;
  #middleware: Options | undefined;
  // `decrement` is only given a key, and is also called for requests that were denied and so never
  // counted. The asynchronous context tells it which request, if any, to refund.
  readonly #currentHit = new AsyncLocalStorage<Hit>();

  constructor(client: Client, options: StoreOptions = {}) {
    this.#client = client;
    this.#options = options;
  }

  init(options: Options): void {
    this.#middleware = options;
    this.prefix = `${this.#target("").policy}:${this.#options.prefix ?? ""}`;
  }

  async increment(clientKey: string): Promise<ClientRateLimitInfo> {
    const { policy, key, limit, max, windowMs, mayRefund } = this.#target(clientKey);
    if (max === 0) return toInfo({ hits: 1, resetAfterMs: windowMs });
    let decision: Decision | undefined;
    if (mayRefund) {
      const hit: Hit = { key: clientKey };
      // This must precede the first `await`, to take effect in the caller.
      this.#currentHit.enterWith(hit);
      try {
        const options = { limit, ttlMs: REFUND_PERIOD_MS, autoRenew: false };
        hit.reservation = await this.#client.reserve(policy, key, options);
        decision = hit.reservation.decisions[0];
      } catch (error) {
        // Beyond the bound on a key's open reservations, requests are counted without a refund.
        if (!(error instanceof InvalidRequestError && error.code === "too-many-reservations")) {
          throw error;
        }
      }
    }
    decision ??= await this.#client.check(policy, key, { limit });
    return toInfo(counterOfDecision(decision, max));
  }

  /** Refunds the current request, for `skipFailedRequests` and `skipSuccessfulRequests`. */
  async decrement(clientKey: string): Promise<void> {
    const hit = this.#currentHit.getStore();
    if (hit?.key !== clientKey) return;
    const { reservation } = hit;
    hit.reservation = undefined;
    // Older versions of the middleware leave a rejection unhandled, which would end the process.
    // A refund that fails only leaves the request counted.
    await reservation?.cancel().catch(() => {});
  }

  async get(clientKey: string): Promise<ClientRateLimitInfo> {
    const { policy, key, limit, max } = this.#target(clientKey);
    return toInfo(counterOfUsage(await this.#client.usage(policy, key, { limit }), max));
  }

  /** Needs a client with an admin token. */
  async resetKey(clientKey: string): Promise<void> {
    const { policy, key, limit } = this.#target(clientKey);
    await this.#client.reset(policy, key, { limit });
  }

  #target(clientKey: string) {
    if (typeof this.#middleware?.limit !== "number") {
      throw new TypeError(
        "RateLimitStore needs a numeric limit; to vary it by request, use distributed-rate-limiter/express",
      );
    }
    const { limit: max, windowMs, skipFailedRequests, skipSuccessfulRequests } = this.#middleware;
    const { policy, prefix = "" } = this.#options;
    return {
      policy: policy ?? `express-${max}-${windowMs}`,
      key: storeKey(prefix + clientKey),
      limit: policy ? undefined : inlineLimit(max, windowMs),
      max,
      windowMs,
      mayRefund: skipFailedRequests || skipSuccessfulRequests,
    };
  }
}

function toInfo({ hits, resetAfterMs }: Counter): ClientRateLimitInfo {
  return { totalHits: hits, resetTime: new Date(Date.now() + resetAfterMs) };
}
