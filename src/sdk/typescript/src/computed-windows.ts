import type { Client } from "./client.js";
import { RateLimitExceededError, UnavailableError } from "./errors.js";
import { inlineLimit, MAX_WINDOW_MS, readCount } from "./store.js";
import { sleep } from "./timers.js";

const WINDOW_POLICY = "fastify-window";
const LOCK_POLICY = "fastify-window-lock";
/** How long a process that dies while it starts a window holds up that key. */
const LOCK_TTL_MS = 5000;
const LOCK_RETRY_MS = 10;

/**
 * Remembers the length of each key's window, for a function as Fastify's `timeWindow`.
 *
 * As in Redis, the hit that starts a window decides its length. That is stored as a grant whose cost
 * and lifetime are both the window, such as 60,000 permits under `60000/60000ms`. Storing a shorter
 * window would drop that grant, so starting one takes a lock.
 */
export class ComputedWindows {
  readonly #client: Client;
  /** A key's concurrent hits share one look-up, so the first of them decides. */
  readonly #lookups = new Map<string, Promise<number>>();

  constructor(client: Client) {
    this.#client = client;
  }

  /** Returns the length of the window that is in force, if any. */
  async read(key: string): Promise<number | undefined> {
    const { storedMs, isInForce } = await this.#readStored(key);
    return isInForce ? storedMs : undefined;
  }

  /** Returns the length of the window that is in force. If none is, it starts one of `requestedMs`. */
  async open(key: string, requestedMs: number): Promise<number> {
    for (;;) {
      const askedAt = performance.now();
      let lookup = this.#lookups.get(key);
      if (!lookup) {
        lookup = this.#readOrStart(key, requestedMs).finally(() => this.#lookups.delete(key));
        this.#lookups.set(key, lookup);
      }
      const windowMs = await lookup;
      // A hit that asks for a minute must not join a window of 1 ms that is already over.
      const hasEnded = performance.now() - askedAt >= windowMs;
      if (windowMs >= requestedMs || !hasEnded) return windowMs;
    }
  }

  async #readOrStart(key: string, requestedMs: number): Promise<number> {
    const deadline = performance.now() + 2 * LOCK_TTL_MS;
    while (performance.now() < deadline) {
      const windowMs = (await this.read(key)) ?? (await this.#tryStart(key, requestedMs));
      if (windowMs !== undefined) return windowMs;
      await sleep(LOCK_RETRY_MS);
    }
    const details = { code: "deadline-exceeded", mayHaveCounted: false, failsClosed: true };
    throw new UnavailableError("timed out while other processes started the key's window", details);
  }

  /** Returns `undefined` if another process has the lock. */
  async #tryStart(key: string, requestedMs: number): Promise<number | undefined> {
    const lockOptions = { limit: "1 concurrent", ttlMs: LOCK_TTL_MS };
    const lock = await this.#client.reserve(LOCK_POLICY, key, lockOptions).catch((error) => {
      if (!(error instanceof RateLimitExceededError)) throw error;
    });
    if (!lock) return undefined;
    try {
      const { storedMs, isInForce } = await this.#readStored(key);
      if (isInForce) return storedMs;
      const limit = inlineLimit(requestedMs, requestedMs);
      const isChange = storedMs > 0 && storedMs !== requestedMs;
      if (isChange) await this.#client.reset(WINDOW_POLICY, key, { limit, literal: true });
      await this.#client.check(WINDOW_POLICY, key, { limit, cost: requestedMs });
      return requestedMs;
    } finally {
      // If this fails, the lock expires.
      await lock.cancel().catch(() => {});
    }
  }

  async #readStored(key: string): Promise<{ storedMs: number; isInForce: boolean }> {
    const { hits: storedMs } = await readCount(this.#client, WINDOW_POLICY, key, MAX_WINDOW_MS);
    if (storedMs === 0) return { storedMs, isInForce: false };
    // The longest window also shows a grant that has expired but is not yet removed. And between
    // the two reads, another process may have replaced that grant.
    const { hits } = await readCount(this.#client, WINDOW_POLICY, key, storedMs);
    return { storedMs, isInForce: hits === storedMs };
  }
}
