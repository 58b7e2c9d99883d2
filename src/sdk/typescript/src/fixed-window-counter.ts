import { randomInt } from "node:crypto";
import type { Client } from "./client.js";
import {
  type Count,
  type Counter,
  type CounterOptions,
  countHit,
  failedOpen,
  inlineLimit,
  MAX_WINDOW_MS,
  readCount,
  roundToWindow,
  storeKey,
  UNREACHABLE_LIMIT,
  usedPermits,
} from "./store.js";
import type { Decision } from "./types.js";

/** More than half of `UNREACHABLE_LIMIT`, so that a key never has room for two ids. */
const MIN_WINDOW_ID = 2 ** 52;
const WINDOW_IDS = 2 ** 32;

/**
 * Counts every hit in a window that starts with the first one, as Redis does.
 *
 * This is for hosts that compare the count with a limit that the store is not told. Denied hits
 * must then be counted too, and in a sliding window they would keep a busy caller denied for good.
 *
 * A window is one grant, whose cost is a random id. Of the requests that try to start it, one
 * succeeds, and the others read its id from their denials. Hits are counted under a key with that
 * id, so each window starts at zero without a reset that could lose concurrent hits.
 */
export class FixedWindowCounter implements Counter {
  readonly #client: Client;
  readonly #options: CounterOptions;
  readonly #windowPolicy: string;
  readonly #windowLimit: string;

  constructor(client: Client, options: CounterOptions) {
    this.#client = client;
    this.#options = options;
    this.#windowPolicy = `${options.policy}-window`;
    this.#windowLimit = inlineLimit(UNREACHABLE_LIMIT, options.windowMs);
  }

  async increment(): Promise<Count> {
    const window = await this.#openWindow();
    if (failedOpen(window)) return { hits: 1, resetAfterMs: 0 };
    const resetAfterMs = roundToWindow(window.resetAfterMs, this.#options.windowMs);
    if (window.source === "blocked") return { hits: UNREACHABLE_LIMIT, resetAfterMs };

    const options = this.#hitOptions(window);
    const limit = inlineLimit(UNREACHABLE_LIMIT, options.windowMs);
    const { decision, reservation } = await countHit(this.#client, options, limit);
    return { hits: Math.max(1, usedPermits(decision)), resetAfterMs, reservation };
  }

  async read(): Promise<Count> {
    const window = await this.#checkWindow(0);
    if (usedPermits(window) === 0) return { hits: 0, resetAfterMs: 0 };
    const { policy, key, windowMs } = this.#hitOptions(window);
    const { hits } = await readCount(this.#client, policy, key, windowMs);
    return { hits, resetAfterMs: roundToWindow(window.resetAfterMs, this.#options.windowMs) };
  }

  reset(): Promise<void> {
    const options = { limit: this.#windowLimit, literal: true };
    return this.#client.reset(this.#windowPolicy, this.#options.key, options);
  }

  /** Reads before it starts a window, so that metrics do not show a denial for every hit. */
  async #openWindow(): Promise<Decision> {
    const window = await this.#checkWindow(0);
    if (failedOpen(window) || usedPermits(window) > 0) return window;
    return this.#checkWindow(MIN_WINDOW_ID + randomInt(WINDOW_IDS));
  }

  #checkWindow(cost: number): Promise<Decision> {
    const { key } = this.#options;
    return this.#client.check(this.#windowPolicy, key, { limit: this.#windowLimit, cost });
  }

  #hitOptions(window: Decision): CounterOptions {
    const { key, windowMs } = this.#options;
    const id = usedPermits(window) - MIN_WINDOW_ID;
    // A window can end slightly late, and none of its hits may expire before that.
    const retentionMs = Math.min(2 * windowMs, MAX_WINDOW_MS);
    return { ...this.#options, key: storeKey(`${key} ${id}`), windowMs: retentionMs };
  }
}
