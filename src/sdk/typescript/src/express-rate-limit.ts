/**
 * A store that replaces Redis in express-rate-limit and express-slow-down.
 *
 * @module distributed-rate-limiter/express-rate-limit
 */

import { AsyncLocalStorage } from "node:async_hooks";
import type { NextFunction, Request, Response } from "express";
import type { ClientRateLimitInfo, Options, Store } from "express-rate-limit";
import type { Client } from "./client.js";
import { FixedWindowCounter } from "./fixed-window-counter.js";
import { headersOf } from "./node-response.js";
import { forbidCaching } from "./response-headers.js";
import {
  type Count,
  type Counter,
  failOpenOnlyInOutage,
  InlineCounter,
  PolicyCounter,
  parseLimit,
  parseWindow,
  Refunds,
  storeKey,
} from "./store.js";
import { UnnamedLimiters } from "./unnamed-limiters.js";
import { type OptionTypes, validateClient, validateOptions } from "./validation.js";

/** The options of a {@link RateLimitStore}. */
export interface StoreOptions {
  /**
   * The name of a policy in the policy file, whose limits then apply in place of the middleware's
   * `limit`. The middleware still shows its own `limit` in the headers, so set it to the same
   * number. You cannot use this option with express-slow-down, or if `limit` is a function or 0.
   *
   * By default, the store sends the middleware's `limit` and `windowMs` as an inline limit. The
   * policy file must then have `allow_inline_limits = true`.
   */
  policy?: string;
  /**
   * Text that is put in front of every key. Limiters with the same prefix share their counts if
   * they have the same policy or the same window.
   *
   * Without a prefix or a policy, each limiter that you create at start-up has its own counts.
   */
  prefix?: string;
}

const OPTION_TYPES: OptionTypes<StoreOptions> = {
  policy: ["string", "undefined"],
  prefix: ["string", "undefined"],
};

/** A request that the middleware has passed to `increment`. */
interface CountedRequest {
  readonly key: string;
  /** Absent if the call has failed. */
  count?: Count;
  isRefunded: boolean;
}

/**
 * The value for the `store` option of express-rate-limit or express-slow-down. Each middleware
 * needs its own instance.
 */
export class RateLimitStore implements Store {
  /** Tells the middleware that the counts are shared with other processes. */
  readonly localKeys = false;
  /** Identifies this store's counts, so that the middleware can detect double counting. */
  prefix = "";
  readonly #client: Client;
  readonly #options: StoreOptions;
  #middleware: Options | undefined;
  #counter: (clientKey: string) => Counter = () => {
    throw new TypeError("pass this RateLimitStore to rateLimit() or slowDown() before using it");
  };
  // `decrement` is only given a key, and is also called for requests that were denied and so hold
  // no permit. The asynchronous context tells it which request, if any, to refund.
  readonly #currentRequest = new AsyncLocalStorage<CountedRequest>();
  readonly #refunds = new Refunds((message) => (this.#middleware?.logger ?? console).warn(message));
  // Resets and refunds in progress, by key. Applications do not await them, and rely on the next
  // request seeing their effect, as it does on a Redis connection.
  readonly #changes = new Map<string, Promise<unknown>>();

  /**
   * Creates a store that counts through `client`.
   *
   * @throws A `TypeError` if an option is unknown or invalid.
   */
  constructor(client: Client, options: StoreOptions = {}) {
    validateClient("RateLimitStore", client, "check");
    validateOptions("RateLimitStore", options, OPTION_TYPES);
    this.#client = client;
    this.#options = options;
  }

  /**
   * Receives the middleware's options. If the store cannot honour them, your call to `rateLimit()`
   * or `slowDown()` throws.
   */
  init(middleware: Options): void {
    try {
      this.#configure(middleware);
    } catch (error) {
      // The middleware only logs what `init` throws, but its next step is to read `resetKey`.
      Object.defineProperty(this, "resetKey", {
        get() {
          throw error;
        },
      });
      throw error;
    }
  }

  /** Counts a request, and returns the key's count. The middleware calls this for each request. */
  async increment(key: string): Promise<ClientRateLimitInfo> {
    const request: CountedRequest = { key, isRefunded: false };
    // This must precede the first `await`, to take effect in the caller.
    if (this.#mayRefund()) this.#currentRequest.enterWith(request);
    UnnamedLimiters.of(this.#client).endStartUp();
    try {
      await this.#changes.get(key);
      request.count = await this.#counter(key).increment();
      return toInfo(request.count);
    } catch (error) {
      if (!this.#middleware?.passOnStoreError) throw error;
      return toInfo(failOpenOnlyInOutage(error));
    }
  }

  /**
   * Refunds the current request. The middleware calls this if it has the option
   * `skipFailedRequests` or `skipSuccessfulRequests`. Any other call refunds nothing, and the first
   * such call logs a warning.
   */
  async decrement(key: string): Promise<void> {
    const request = this.#currentRequest.getStore();
    if (request?.key !== key || request.isRefunded) {
      this.#refunds.refuse(
        "decrement() refunds only the current request, once, and needs skipFailedRequests or skipSuccessfulRequests; use one of those with requestWasSuccessful, or call resetKey()",
      );
      return;
    }
    request.isRefunded = true;
    if (!request.count) return;
    const refunded = this.#refunds.refund(request.count);
    this.#trackChange(key, refunded);
    await refunded;
  }

  /** Returns a key's count without changing it. */
  async get(key: string): Promise<ClientRateLimitInfo> {
    await this.#changes.get(key);
    return toInfo(await this.#counter(key).read());
  }

  /**
   * Deletes a key's counts. If the store has the option `policy`, this needs an admin token.
   *
   * If the call fails, the store logs the error and rejects the promise. That does not end the
   * process, even if you do not await the promise.
   */
  resetKey(key: string): Promise<void> {
    const reset = this.#counter(key).reset();
    const logger = this.#middleware?.logger ?? console;
    const logged = reset.catch((error) => logger.error(error, "rate limiter: resetKey failed"));
    this.#trackChange(key, logged);
    return reset;
  }

  #configure(middleware: Options): void {
    if (this.#middleware) {
      throw new TypeError("this RateLimitStore is already in use; create one for each middleware");
    }
    this.#middleware = middleware;

    // A store sees neither what a function returns, nor the `delayAfter` of express-slow-down,
    // which passes a limit of 0.
    const limit =
      typeof middleware.limit === "function" ? 0 : parseLimit("limit", middleware.limit);
    const isLimitHidden = limit === 0;
    const windowMs = parseWindow("windowMs", middleware.windowMs);
    const refundable = this.#mayRefund();
    // Old versions can refund the wrong one of two pipelined requests. Those with a logger do not.
    if (refundable && !middleware.logger) {
      throw new TypeError(
        "skipFailedRequests and skipSuccessfulRequests are not safe with this version of express-rate-limit; upgrade it to 8.7.6 or newer",
      );
    }

    const { policy: configured, prefix = "" } = this.#options;
    if (configured !== undefined && isLimitHidden) {
      throw new TypeError(
        'RateLimitStore cannot apply a policy to express-slow-down, or with a function or 0 as the limit; remove its option "policy"',
      );
    }
    // Different windows need different names, or each would be taken for a change of the other.
    const kind = `express-${isLimitHidden ? "hits-" : ""}${windowMs}`;
    const isNamed = configured !== undefined || this.#options.prefix !== undefined;
    const mark = isNamed ? "" : UnnamedLimiters.of(this.#client).nextMark(kind);
    const policy = configured ?? kind + mark;
    this.prefix = `${policy}:${prefix}`;

    // A node groups keys that are IPv6 addresses by network, which would override `ipv6Subnet`.
    const keyPrefix = configured === undefined ? `rl:${prefix}` : prefix;
    this.#counter = (clientKey) => {
      const options = { policy, key: storeKey(keyPrefix + clientKey), limit, windowMs, refundable };
      if (configured !== undefined) return new PolicyCounter(this.#client, options);
      if (isLimitHidden) return new FixedWindowCounter(this.#client, options);
      return new InlineCounter(this.#client, options, "reported");
    };
  }

  #mayRefund(): boolean {
    const { skipFailedRequests, skipSuccessfulRequests } = this.#middleware ?? {};
    return Boolean(skipFailedRequests || skipSuccessfulRequests);
  }

  #trackChange(key: string, change: Promise<void>): void {
    const all = Promise.allSettled([this.#changes.get(key), change]).then(() => {
      if (this.#changes.get(key) === all) this.#changes.delete(key);
    });
    this.#changes.set(key, all);
  }
}

/**
 * The value for the `handler` option of express-rate-limit. It sends the same response as the
 * library's own handler, but with `Cache-Control: no-store`, so that no cache serves it to the next
 * caller.
 */
export async function sendUncached(
  req: Request,
  res: Response,
  _next: NextFunction,
  { statusCode, message }: Options,
): Promise<void> {
  forbidCaching(headersOf(res.status(statusCode)));
  const body = typeof message === "function" ? await message(req, res) : message;
  if (!res.writableEnded) res.send(body);
}

function toInfo({ hits, resetAfterMs }: Count): ClientRateLimitInfo {
  return { totalHits: hits, resetTime: new Date(Date.now() + resetAfterMs) };
}
