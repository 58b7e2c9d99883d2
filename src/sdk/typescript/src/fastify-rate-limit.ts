/**
 * A store that replaces Redis in `@fastify/rate-limit`.
 *
 * @module distributed-rate-limiter/fastify-rate-limit
 */

import type { FastifyRateLimitStore, FastifyRateLimitStoreCtor } from "@fastify/rate-limit";
import type { FastifyReply, FastifyRequest } from "fastify";
import type { Client } from "./client.js";
import { ComputedWindows } from "./computed-windows.js";
import { headersOfReply } from "./node-response.js";
import { PenaltyCounter } from "./penalty-counter.js";
import { forbidCaching } from "./response-headers.js";
import {
  type Count,
  type CounterOptions,
  type Excess,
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

/** How many of a process's latest hits can be refunded. */
const MAX_REFUNDABLE_HITS = 10_000;
const NO_RECENT_HIT =
  "the key has no request among the last 10,000 that this process has counted; refund a request in the process that served it";

type Callback = (error: Error | null, result?: { current: number; ttl: number }) => void;

/** What the plugin passes to a store and to `child`, which differs from its type declarations. */
interface LimiterOptions {
  max?: unknown;
  timeWindow?: unknown;
  /** -1 if there is no ban. */
  ban?: number;
  continueExceeding?: boolean;
  exponentialBackoff?: boolean;
  skipOnError?: boolean;
  /** Absent for the global limiter, and empty for one that belongs to no route. */
  routeInfo?: { method?: string | string[]; url?: string };
}

/** The options of {@link createStore}. */
export interface StoreOptions {
  /**
   * The name of a policy in the policy file, whose limits then apply in place of the plugin's `max`
   * and `timeWindow`. The plugin still shows its own `max` in the headers. A route that sets another
   * `max` or `timeWindow` keeps that limit instead. You cannot combine a policy with `ban` or
   * `continueExceeding`.
   */
  policy?: string;
  /**
   * Text that is put in front of every key. Use it in place of the plugin's `nameSpace`, which the
   * plugin does not pass to a store.
   *
   * Without a prefix, each registration of the plugin has its own counts.
   */
  prefix?: string;
}

const OPTION_TYPES: OptionTypes<StoreOptions> = {
  policy: ["string", "undefined"],
  prefix: ["string", "undefined"],
};

/**
 * Returns the value for the `store` option of `@fastify/rate-limit`. Without a `policy`, the store
 * sends the plugin's `max` and `timeWindow` as an inline limit, so the policy file must have
 * `allow_inline_limits = true`.
 *
 * If the store cannot honour the options of the plugin or of a route, registering that plugin or
 * route fails.
 *
 * @throws A `TypeError` if an option is unknown or invalid.
 */
export function createStore(client: Client, options: StoreOptions = {}): FastifyRateLimitStoreCtor {
  validateClient("createStore", client, "check");
  validateOptions("createStore", options, OPTION_TYPES);
  const shared = {
    client,
    policy: options.policy,
    recentHits: new RecentHits(),
    refunds: new Refunds((message) => console.warn(message)),
    windows: new ComputedWindows(client),
  };
  return class extends Store {
    constructor(limiter: LimiterOptions) {
      const kind = policyOf(limiter.timeWindow);
      const isNamed = options.policy !== undefined || options.prefix !== undefined;
      const mark = isNamed ? "" : UnnamedLimiters.of(client).nextMark(kind);
      super({ ...shared, prefix: options.prefix ?? mark, plugin: limiter }, limiter);
    }
  };
}

/**
 * A hook for `onSend`. It gives the plugin's rejections `Cache-Control: no-store`, so that no cache
 * serves one to the next caller. It takes every 429 for a rejection, and every 403 with
 * `Retry-After`, which is how the plugin answers a ban.
 */
export function keepRejectionsUncached(
  _request: FastifyRequest,
  reply: FastifyReply,
  _payload: unknown,
  done: () => void,
): void {
  const isBan = reply.statusCode === 403 && reply.hasHeader("retry-after");
  if (reply.statusCode === 429 || isBan) forbidCaching(headersOfReply(reply));
  done();
}

/** What a store has in common with its children. */
interface Shared {
  client: Client;
  policy: string | undefined;
  /** The options with which the plugin was registered. */
  plugin: LimiterOptions;
  prefix: string;
  recentHits: RecentHits;
  refunds: Refunds;
  windows: ComputedWindows;
}

class Store implements FastifyRateLimitStore {
  /**
   * A refund needs a reservation for every hit, so only the stores of `createRateLimit(options)`
   * and `rateLimit(options)` have this. Without it the plugin throws, even with `skipOnError`.
   */
  readonly decr: FastifyRateLimitStore["decr"];
  readonly #shared: Shared;
  readonly #limiter: LimiterOptions;
  /** The configured policy, if it applies to this limiter. */
  readonly #policy: string | undefined;
  readonly #prefix: string;
  readonly #excess: Excess;

  constructor(shared: Shared, limiter: LimiterOptions) {
    const { timeWindow, routeInfo } = limiter;
    if (typeof timeWindow !== "function") parseWindow("timeWindow", timeWindow);
    const scope = routeInfo ? `${routeInfo.method ?? "manual"}${routeInfo.url ?? ""}` : "global";
    this.#shared = shared;
    this.#limiter = limiter;
    this.#policy = configuredPolicyOf(shared, limiter);
    // Plans and overrides name a key as the application does, whichever route it calls.
    this.#prefix = this.#policy === undefined ? `${shared.prefix}${scope} ` : shared.prefix;
    this.#excess = excessOf(limiter);
    if (routeInfo && routeInfo.url === undefined) this.decr = this.#refund;
  }

  incr(key: string, callback: Callback, windowMs: number, max: number): void {
    UnnamedLimiters.of(this.#shared.client).endStartUp();
    this.#respond(callback, async () => {
      const options = this.#counterOptions(key, windowMs, max);
      const counter = await this.#counter(options, { startsWindow: true });
      const count = await counter.increment();
      if (options.refundable) this.#shared.recentHits.add(options, count);
      return count;
    });
  }

  read(key: string, callback: Callback, windowMs: number, max: number): void {
    this.#respond(callback, async () => {
      const counter = await this.#counter(this.#counterOptions(key, windowMs, max));
      return counter.read();
    });
  }

  /** Gives a route its own counts. As in Redis, the limiters without a route share theirs. */
  child(limiter: object): FastifyRateLimitStore {
    return new Store(this.#shared, limiter);
  }

  #refund(key: string, callback: Callback, windowMs: number, max: number): void {
    this.#respond(callback, async () => {
      const options = this.#counterOptions(key, windowMs, max);
      const { recentHits, refunds } = this.#shared;
      const count = recentHits.take(options);
      if (count) await refunds.refund(count);
      else refunds.refuse(NO_RECENT_HIT);
      const counter = await this.#counter(options);
      return counter.read();
    });
  }

  #counterOptions(clientKey: string, timeWindow: number, max: number): CounterOptions {
    const windowMs = parseWindow("timeWindow", timeWindow);
    return {
      policy:
        this.#policy ?? policyOf(this.#isWindowComputed() ? this.#limiter.timeWindow : windowMs),
      key: storeKey(this.#prefix + clientKey),
      limit: parseLimit("max", max),
      windowMs,
      refundable: this.decr !== undefined,
    };
  }

  async #counter(options: CounterOptions, { startsWindow = false } = {}) {
    const { client, windows } = this.#shared;
    if (this.#policy !== undefined) return new PolicyCounter(client, options);
    let { key, windowMs } = options;
    if (this.#isWindowComputed()) {
      const inForce = startsWindow ? windows.open(key, windowMs) : windows.read(key);
      windowMs = (await inForce) ?? windowMs;
      // Under one key, a late hit of a short window would drop the counts of the next, longer one.
      key = storeKey(`${key} ${windowMs}`);
    }
    const counter = new InlineCounter(client, { ...options, key, windowMs }, this.#excess);
    if (!this.#limiter.continueExceeding) return counter;
    return new PenaltyCounter(client, { ...options, windowMs }, counter);
  }

  #isWindowComputed(): boolean {
    return typeof this.#limiter.timeWindow === "function";
  }

  #respond(callback: Callback, operation: () => Promise<Count>): void {
    const count = this.#limiter.skipOnError ? operation().catch(failOpenOnlyInOutage) : operation();
    count.then(
      ({ hits, resetAfterMs }) => callback(null, { current: hits, ttl: resetAfterMs }),
      callback,
    );
  }
}

/**
 * Different windows need different names, or each would be taken for a change of the other. But a
 * function could return a new window, and so get new counts, for every request.
 */
function policyOf(timeWindow: unknown): string {
  return typeof timeWindow === "function" ? "fastify" : `fastify-${timeWindow}`;
}

/** A route's own limit may be stricter than the policy, which therefore does not replace it. */
function configuredPolicyOf({ policy, plugin }: Shared, limiter: LimiterOptions) {
  const hasOwnLimit = limiter.max !== plugin.max || limiter.timeWindow !== plugin.timeWindow;
  if (policy === undefined || hasOwnLimit) return undefined;
  if ((limiter.ban ?? -1) >= 0 || limiter.continueExceeding) {
    throw new TypeError(
      "the distributed-rate-limiter store cannot combine a policy with ban or continueExceeding; give the policy block_for instead",
    );
  }
  return policy;
}

/** Refuses the options that need a count of denials that outlives the window. */
function excessOf({ ban = -1, continueExceeding, exponentialBackoff }: LimiterOptions): Excess {
  const bans = ban >= 0;
  if (continueExceeding && bans) {
    throw new TypeError(
      "the distributed-rate-limiter store cannot combine ban with continueExceeding; remove one",
    );
  }
  // In the plugin's own stores, `continueExceeding` takes priority over `exponentialBackoff`.
  if (exponentialBackoff && !continueExceeding) {
    throw new TypeError(
      "the distributed-rate-limiter store does not support exponentialBackoff; use continueExceeding or ban",
    );
  }
  return bans ? "reported" : "ignored";
}

interface RecentHit {
  policy: string;
  key: string;
  count: Count;
  wasDenied: boolean;
  expiresAt: number;
}

/** The hits that may still be refunded. The plugin names only the key of a refund, not its hit. */
class RecentHits {
  readonly #hits: RecentHit[] = [];

  add({ policy, key, limit }: CounterOptions, count: Count): void {
    const expiresAt = performance.now() + count.resetAfterMs;
    this.#hits.push({ policy, key, count, wasDenied: count.hits > limit, expiresAt });
    if (this.#hits.length > MAX_REFUNDABLE_HITS) this.#hits.shift();
  }

  /** Takes denials first: refunding a denied request must not free another request's permit. */
  take({ policy, key }: CounterOptions): Count | undefined {
    const now = performance.now();
    const candidates = this.#hits.filter(
      (hit) => hit.key === key && hit.policy === policy && hit.expiresAt > now,
    );
    const hit = candidates.findLast(({ wasDenied }) => wasDenied) ?? candidates.at(-1);
    if (hit) this.#hits.splice(this.#hits.indexOf(hit), 1);
    return hit?.count;
  }
}
