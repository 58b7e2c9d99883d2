import { IS_REQUEST_SCOPED } from "#runtime";
import { closedError, InvalidRequestError } from "./errors.js";
import { abortable, type Timer } from "./timers.js";
import type { AtomicDecision, Check, Decision } from "./types.js";

/** The largest `wait_ms` that a node accepts: a day. */
export const MAX_WAIT_MS = 86_400_000;
/** How many of a key's waiters are at the nodes at once. Each needs a connection. */
const MAX_IN_FLIGHT = 4;
const DEFAULT_RETRY_AFTER_MS = 1000;

/** Sends a request that may wait at a node until `waitEndsAt`, a `performance.now()` time. */
type Send = (waitEndsAt: number, signal: AbortSignal) => Promise<AtomicDecision>;

/** Holds a client's waiters back, so that a thousand of them need only a few connections. */
export class WaitQueues {
  readonly #queues = new Map<string, WaitQueue>();

  /** Calls `send` when it is the caller's turn, or returns a denial if its time is up before. */
  async run(
    checks: readonly Check[],
    maxWaitMs: number,
    signal: AbortSignal | undefined,
    send: Send,
  ): Promise<AtomicDecision> {
    const { policy, key, limit } = onlyCheck(checks);
    const waitEndsAt = performance.now() + clampWait(maxWaitMs);
    const id = JSON.stringify([policy, key, limit]);
    const queue = this.#queues.get(id) ?? new WaitQueue(policy);
    // In a Worker, a call must not wait for another request's, so each has a queue to itself.
    if (!IS_REQUEST_SCOPED) this.#queues.set(id, queue);

    const waiter = new AbortController();
    const abort = () => waiter.abort(signal?.reason);
    signal?.addEventListener("abort", abort);
    try {
      const hasTurn = await queue.join(waiter, waitEndsAt);
      waiter.signal.throwIfAborted();
      if (!hasTurn) return queue.denial();
      const result = await send(waitEndsAt, waiter.signal);
      queue.remember(result);
      return result;
    } finally {
      signal?.removeEventListener("abort", abort);
      queue.leave(waiter);
      if (queue.isEmpty) this.#queues.delete(id);
    }
  }

  /** Fails all waiters. */
  close(): void {
    for (const queue of this.#queues.values()) queue.close();
  }
}

/** The waiters of one key. Each is represented by the controller that cancels it. */
class WaitQueue {
  readonly #policy: string;
  readonly #inFlight = new Set<AbortController>();
  /** In order of arrival, each with the function that gives it its turn. */
  readonly #held = new Map<AbortController, () => void>();
  #latest: Decision | undefined;

  constructor(policy: string) {
    this.#policy = policy;
  }

  get isEmpty(): boolean {
    return this.#inFlight.size === 0;
  }

  /** Returns whether the waiter got its turn in time. However this ends, it must `leave`. */
  async join(waiter: AbortController, waitEndsAt: number): Promise<boolean> {
    let timer: Timer | undefined;
    const turn = new Promise<boolean>((resolve) => {
      this.#held.set(waiter, () => resolve(true));
      timer = setTimeout(resolve, Math.max(0, waitEndsAt - performance.now()), false);
    });
    this.#advance();
    try {
      return await abortable(turn, waiter.signal);
    } finally {
      clearTimeout(timer);
    }
  }

  leave(waiter: AbortController): void {
    this.#held.delete(waiter);
    this.#inFlight.delete(waiter);
    this.#advance();
  }

  remember({ decisions }: AtomicDecision): void {
    this.#latest = decisions[0];
  }

  /** The decision for a waiter that was never sent, with the limit from the key's latest answer. */
  denial(): AtomicDecision {
    const retryAfterMs = this.#latest?.retryAfterMs || DEFAULT_RETRY_AFTER_MS;
    const decision: Decision = {
      policy: this.#policy,
      limit: 0,
      windowMs: 0,
      replenishAfterMs: 0,
      resetAfterMs: 0,
      limits: [],
      ...this.#latest,
      allowed: false,
      remaining: 0,
      retryAfterMs,
      source: "cached",
      shadowDenied: false,
    };
    return { allowed: false, retryAfterMs, decisions: [decision] };
  }

  close(): void {
    for (const waiter of this.#held.keys()) waiter.abort(closedError(false));
    for (const waiter of this.#inFlight) waiter.abort(closedError(true));
  }

  #advance(): void {
    for (const [waiter, giveTurn] of this.#held) {
      if (this.#inFlight.size >= MAX_IN_FLIGHT) return;
      this.#held.delete(waiter);
      this.#inFlight.add(waiter);
      giveTurn();
    }
  }
}

function onlyCheck(checks: readonly Check[]): Check {
  if (checks.length === 1) return checks[0] as Check;
  const message = `maxWaitMs needs a single check, but there are ${checks.length}; reserve them one by one`;
  throw new InvalidRequestError(message, { code: "bad-request" });
}

function clampWait(maxWaitMs: number): number {
  if (typeof maxWaitMs !== "number" || Number.isNaN(maxWaitMs)) {
    throw new RangeError(`maxWaitMs must be a number, but is ${maxWaitMs}`);
  }
  return Math.min(Math.max(0, maxWaitMs), MAX_WAIT_MS);
}
