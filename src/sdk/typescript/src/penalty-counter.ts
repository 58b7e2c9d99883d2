import type { Client } from "./client.js";
import {
  type Count,
  type Counter,
  type CounterOptions,
  countHit,
  failedOpen,
  roundToWindow,
} from "./store.js";

/** A node's clock runs this much slow, so that it never returns a permit early. */
const CLOCK_MARGIN = 0.0005;
/** Above this limit, a node returns a permit up to `ROUNDING_SHARE` of the window late. */
const MAX_EXACT_LIMIT = 64;
const ROUNDING_SHARE = 0.01;

/**
 * Keeps a key denied for one window after each denied hit, for Fastify's `continueExceeding`.
 *
 * The penalty must not outlast the window, or a caller who obeys `Retry-After` would renew it. So it
 * is a token bucket that refills by one permit per millisecond, and each denial empties it.
 */
export class PenaltyCounter implements Omit<Counter, "reset"> {
  readonly #client: Client;
  readonly #options: CounterOptions;
  readonly #burst: number;
  readonly #bucket: string;
  readonly #admitted: Counter;

  /** `admitted` counts the hits while there is no penalty. */
  constructor(client: Client, options: CounterOptions, admitted: Counter) {
    this.#client = client;
    this.#options = { ...options, policy: `${options.policy}-penalty` };
    this.#burst = Math.max(1, Math.floor(options.windowMs * (1 - CLOCK_MARGIN)));
    this.#bucket = `1000/s burst ${this.#burst}`;
    this.#admitted = admitted;
  }

  async increment(): Promise<Count> {
    const { limit, windowMs } = this.#options;
    const penalty = await this.#readPenalty();
    const count = penalty ?? (await this.#admitted.increment());
    if (count.hits <= limit) return count;

    const denial = { hits: count.hits, resetAfterMs: Math.max(count.resetAfterMs, windowMs) };
    try {
      if (!penalty && (await this.#isFullOnlyByRounding())) return count;
      const cost = penalty?.servedMs ?? this.#burst;
      if (cost === 0) return denial;
      // If this is denied, a concurrent hit has just renewed the penalty.
      const { reservation } = await countHit(this.#client, this.#options, this.#bucket, cost);
      return { ...denial, reservation };
    } catch {
      // The request is known to be over the limit, so the host must not get to fail open.
      return denial;
    }
  }

  async read(): Promise<Count> {
    return (await this.#readPenalty()) ?? this.#admitted.read();
  }

  async #readPenalty(): Promise<(Count & { servedMs: number }) | undefined> {
    const { policy, key, limit, windowMs } = this.#options;
    const decision = await this.#client.check(policy, key, { limit: this.#bucket, cost: 0 });
    if (failedOpen(decision) || decision.remaining >= this.#burst) return undefined;
    return {
      hits: limit + 1,
      resetAfterMs: roundToWindow(decision.resetAfterMs, windowMs),
      servedMs: decision.remaining,
    };
  }

  /** Whether the caller has been quiet for a window, but its permits have not quite returned. */
  async #isFullOnlyByRounding(): Promise<boolean> {
    const { limit, windowMs } = this.#options;
    if (limit === 0) return false;
    const share = limit > MAX_EXACT_LIMIT ? ROUNDING_SHARE : CLOCK_MARGIN;
    const { resetAfterMs } = await this.#admitted.read();
    return resetAfterMs <= Math.ceil(windowMs * share) + 1;
  }
}
