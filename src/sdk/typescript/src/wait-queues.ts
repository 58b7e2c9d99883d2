import { IS_REQUEST_SCOPED } from "#runtime";
import { MAX_WAIT_MS, type Wait } from "./attempts.js";
import { closedError } from "./errors.js";
import { abortable, type Timer } from "./timers.js";
import type { AtomicDecision, Check } from "./types.js";

/** How many of a queue's waiters are at the nodes at once. Each needs a connection. */
const MAX_IN_FLIGHT = 4;
/** How many polls are in flight at once. The time of thousands of waiters may be up together. */
const MAX_POLLS = 64;

type Send = (wait: Wait, signal: AbortSignal) => Promise<AtomicDecision>;

/** Holds a client's waiters back, so that a thousand of them need only a few connections. */
export class WaitQueues {
  readonly #queues = new Map<string, WaitQueue>();
  readonly #polls = new WaitQueue(MAX_POLLS);
  readonly #timeoutMs: number;
  readonly #onOutage: Wait["onOutage"];

  constructor(timeoutMs: number, onOutage: Wait["onOutage"]) {
    this.#timeoutMs = timeoutMs;
    this.#onOutage = onOutage;
  }

  /**
   * Calls `send` when it is the caller's turn. Only a node decides, so a waiter whose time is up
   * before that *polls*: it asks with no time to wait, which overtakes no older waiter.
   */
  async run(
    checks: readonly Check[],
    maxWaitMs: number,
    signal: AbortSignal | undefined,
    send: Send,
  ): Promise<AtomicDecision> {
    const startedAt = performance.now();
    const endsAt = startedAt + clampWait(maxWaitMs);
    const id = queueId(checks);
    const queue = this.#queues.get(id) ?? new WaitQueue(MAX_IN_FLIGHT);
    // In a Worker, a call must not wait for another request's, so each has a queue to itself.
    if (!IS_REQUEST_SCOPED) this.#queues.set(id, queue);

    const waiter = new AbortController();
    const abort = () => waiter.abort(signal?.reason);
    signal?.addEventListener("abort", abort);
    try {
      const hasTurn = await queue.join(waiter, endsAt);
      // If even this turn does not come, the caller is still owed a node's answer.
      if (!hasTurn) await this.#polls.join(waiter, endsAt + this.#timeoutMs);
      waiter.signal.throwIfAborted();
      return await send({ startedAt, endsAt, onOutage: this.#onOutage }, waiter.signal);
    } finally {
      signal?.removeEventListener("abort", abort);
      this.#polls.leave(waiter);
      queue.leave(waiter);
      if (queue.isEmpty) this.#queues.delete(id);
    }
  }

  /** Fails all waiters. */
  close(): void {
    this.#polls.close();
    for (const queue of this.#queues.values()) queue.close();
  }
}

/** Lets a few waiters be sent at a time. Each is represented by the controller that cancels it. */
class WaitQueue {
  readonly #maxInFlight: number;
  readonly #inFlight = new Set<AbortController>();
  /** In order of arrival, each with the function that gives it its turn. */
  readonly #held = new Map<AbortController, () => void>();

  constructor(maxInFlight: number) {
    this.#maxInFlight = maxInFlight;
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

  close(): void {
    for (const waiter of this.#held.keys()) waiter.abort(closedError(false));
    for (const waiter of this.#inFlight) waiter.abort(closedError(true));
  }

  #advance(): void {
    for (const [waiter, giveTurn] of this.#held) {
      if (this.#inFlight.size >= this.#maxInFlight) return;
      this.#held.delete(waiter);
      this.#inFlight.add(waiter);
      giveTurn();
    }
  }
}

/**
 * Waiters share a queue only if they share all keys. Otherwise a crawler's waiters for one slow site
 * would fill the queue of its overall limit, and hold up every other site.
 */
function queueId(checks: readonly Check[]): string {
  const keys = checks.map(({ policy, key, limit }) => JSON.stringify([policy, key, limit]));
  return keys.sort().join();
}

function clampWait(maxWaitMs: number): number {
  if (typeof maxWaitMs !== "number" || Number.isNaN(maxWaitMs)) {
    throw new RangeError(`maxWaitMs must be a number, but is ${maxWaitMs}`);
  }
  return Math.min(Math.max(0, maxWaitMs), MAX_WAIT_MS);
}
