import type { FastifyRateLimitStore, FastifyRateLimitStoreCtor } from "@fastify/rate-limit";
import type { Client } from "./client.js";
import { type Counter, counterOfDecision, counterOfUsage, inlineLimit, storeKey } from "./store.js";

type Callback = (error: Error | null, result?: { current: number; ttl: number }) => void;

/** What the plugin passes to `child`, which differs from its type declarations. */
interface ChildOptions {
  max?: unknown;
  routeInfo?: { method?: string | string[]; url?: string };
}

export interface StoreOptions {
  /** Is prepended to keys, to separate applications that share a cluster. */
  prefix?: string;
}

/**
 * Returns the `store` option for `@fastify/rate-limit`. The plugin's `max` and `timeWindow` are
 * sent as an inline limit, so the cluster must set `allow_inline_limits`.
 */
export function createStore(client: Client, options: StoreOptions = {}): FastifyRateLimitStoreCtor {
  return class Store implements FastifyRateLimitStore {
    #prefix = options.prefix ?? "";

    incr(key: string, callback: Callback, windowMs: number, max: number): void {
      respond(callback, async () => {
        if (max === 0) return { hits: 1, resetAfterMs: windowMs };
        const limit = inlineLimit(max, windowMs);
        const decision = await client.check(policyName(windowMs), this.#key(key), { limit });
        return counterOfDecision(decision, max);
      });
    }

    read(key: string, callback: Callback, windowMs: number, max: number): void {
      respond(callback, async () => {
        if (max === 0) return { hits: 0, resetAfterMs: windowMs };
        const limit = inlineLimit(max, windowMs);
        const usages = await client.usage(policyName(windowMs), this.#key(key), { limit });
        return counterOfUsage(usages, max);
      });
    }

    /** Gives a route its own counts. A limiter without a route is identified by its limit. */
    child(childOptions: object): FastifyRateLimitStore {
      const { routeInfo, max }: ChildOptions = childOptions;
      const limiter = typeof max === "number" ? max : "dynamic";
      const scope = routeInfo?.url ? `${routeInfo.method}${routeInfo.url}` : limiter;
      const child = new Store();
      child.#prefix = `${this.#prefix}${scope} `;
      return child;
    }

    #key(clientKey: string): string {
      return storeKey(this.#prefix + clientKey);
    }
  };
}

/** Different windows need different names, or each would be taken for a change of the other. */
function policyName(windowMs: number): string {
  return `fastify-${windowMs}`;
}

function respond(callback: Callback, count: () => Promise<Counter>): void {
  count().then(
    ({ hits, resetAfterMs }) => callback(null, { current: hits, ttl: resetAfterMs }),
    callback,
  );
}
