// Sends as many waiters to the nodes as there is room for, and holds the others back in order.
//
// Only a node decides. A waiter that cannot stay at a node *polls*: it asks with no time to wait,
// which is answered at once and overtakes no older waiter. There are three reasons to be held back:
//
// | no room                              | meanwhile                                            |
// |--------------------------------------|------------------------------------------------------|
// | among the waiters with the same keys | it sends nothing, since those ahead of it are asking |
// | among this client's connections      | it polls, since its keys may have room               |
// | at the node, which says `queue-full` | it is resent with backoff, and keeps its connection  |

import { atEndOfTurn, IS_REQUEST_SCOPED, maxOpenFiles } from "#runtime";
import {
  INITIAL_BACKOFF_MS,
  MAX_BACKOFF_MS,
  MAX_WAIT_MS,
  type Wait,
  withJitter,
} from "./attempts.js";
import { closedError, outageError, RateLimiterError, UnavailableError } from "./errors.js";
import { Reservation } from "./reservation.js";
import type { AtomicDecision, Check } from "./types.js";

/** How many of a queue's waiters are at the nodes at once. Each needs a connection. */
const MAX_IN_FLIGHT = 4;
/** How many waiters of all keys are at the nodes at once: half of what a node allows by default. */
const MAX_CONNECTIONS = 1000;
/**
 * How many waiters open a connection in one turn of the event loop. A thousand would stall it, and
 * the grants that arrive meanwhile would reach their callers in one burst.
 */
const MAX_OPENINGS = 8;
/** How many first and last polls are in flight at once. Thousands may be due together. */
const MAX_POLLS = 64;
/** The other polls have a bound of their own, so that they hold up no new waiter. */
const MAX_REPEATED_POLLS = 8;
const MAX_POLL_INTERVAL_MS = 5000;
/** The average time between two retries, however many waiters are retrying. */
const RETRY_SPACING_MS = 3;

type Send = (wait: Wait, signal: AbortSignal) => Promise<AtomicDecision>;

/** A queue for each set of keys that has waiters in this client. */
export class WaitQueues {
  readonly #queues = new Map<string, WaitQueue>();
  /** A waiter whose turn has come for its keys joins this queue too. */
  readonly #connections = new WaitQueue(Math.min(MAX_CONNECTIONS, Math.floor(maxOpenFiles() / 2)));
  readonly #openings = new WaitQueue(MAX_OPENINGS);
  readonly #polls = new WaitQueue(MAX_POLLS);
  readonly #repeatedPolls = new WaitQueue(MAX_REPEATED_POLLS);
  readonly #timeoutMs: number;
  readonly #onOutage: Wait["onOutage"];

  constructor(timeoutMs: number, onOutage: Wait["onOutage"]) {
    this.#timeoutMs = timeoutMs;
    this.#onOutage = onOutage;
  }

  /** Calls `send` until a node has decided the call, or its time is up. */
  async run(
    checks: readonly Check[],
    maxWaitMs: number,
    signal: AbortSignal | undefined,
    send: Send,
  ): Promise<AtomicDecision> {
    const startedAt = performance.now();
    const endsAt = startedAt + clampWait(maxWaitMs);
    const waiter = new Waiter({ startedAt, endsAt, onOutage: this.#onOutage }, send);
    const abort = () => waiter.abort(signal?.reason);
    signal?.addEventListener("abort", abort);
    try {
      // In a Worker, a call must not wait for another request's, so it joins no queue.
      return await (IS_REQUEST_SCOPED ? this.#stayAtNode(waiter) : this.#askInTurn(checks, waiter));
    } catch (error) {
      throw waiter.finalError(error);
    } finally {
      signal?.removeEventListener("abort", abort);
    }
  }

  /** Fails all waiters. */
  close(): void {
    for (const queue of this.#queues.values()) queue.close();
  }

  async #askInTurn(checks: readonly Check[], waiter: Waiter): Promise<AtomicDecision> {
    const id = queueId(checks);
    const queue = this.#queues.get(id) ?? new WaitQueue(MAX_IN_FLIGHT);
    this.#queues.set(id, queue);
    queue.join(waiter);
    try {
      await waiter.sleep(waiter.timeLeftMs, queue);
      if (!queue.hasTurn(waiter)) return await this.#pollLast(waiter);

      this.#connections.join(waiter);
      const grant = await this.#pollUntilConnected(waiter);
      if (grant) return grant;
      if (!this.#connections.hasTurn(waiter)) return await this.#pollLast(waiter);

      this.#openings.join(waiter);
      // Wait for a turn to connect, even beyond the waiter's deadline. Otherwise, waiters with the same
      // deadline would all connect at that moment, and so many TLS handshakes at once time out.
      await waiter.sleep(Math.max(waiter.timeLeftMs, this.#timeoutMs), this.#openings);
      atEndOfTurn(() => this.#openings.leave(waiter));
      return await this.#stayAtNode(waiter);
    } finally {
      this.#openings.leave(waiter);
      this.#connections.leave(waiter);
      queue.leave(waiter);
      if (queue.inFlightCount === 0) this.#queues.delete(id);
    }
  }

  /** Returns a grant, or nothing as soon as the waiter has a connection or its time is up. */
  async #pollUntilConnected(waiter: Waiter): Promise<AtomicDecision | undefined> {
    let backoffMs = INITIAL_BACKOFF_MS;
    let polls = this.#polls;
    while (waiter.timeLeftMs > 0 && !this.#connections.hasTurn(waiter)) {
      let result: AtomicDecision | Refusal | "discarded";
      polls.join(waiter);
      try {
        await waiter.sleep(waiter.timeLeftMs, polls, this.#connections);
        if (!polls.hasTurn(waiter)) break;
        result = await waiter.pollEarly();
      } finally {
        polls.leave(waiter);
      }
      if (result === "discarded") {
        // A degraded grant has counted the healthy keys, and so would each further poll.
        while (waiter.timeLeftMs > 0 && !this.#connections.hasTurn(waiter)) {
          await waiter.sleep(waiter.timeLeftMs, this.#connections);
        }
        break;
      }
      if (result.allowed) return result;

      const { retryAfterMs } = result;
      const delayMs = retryDelayMs(backoffMs, this.#connections.heldCount);
      const intervalMs = Math.min(Math.max(retryAfterMs, delayMs), MAX_POLL_INTERVAL_MS);
      await waiter.sleep(Math.min(intervalMs, waiter.timeLeftMs), this.#connections);
      // A poll before the retry time was bound to fail, and must not delay the one after it.
      if (retryAfterMs <= intervalMs) backoffMs = Math.min(2 * backoffMs, MAX_POLL_INTERVAL_MS);
      polls = this.#repeatedPolls;
    }
    return undefined;
  }

  /**
   * Resends a waiter that the node has no room for. Other processes may have taken it all.
   *
   * Even then the node grants a key that has room, and it refuses no waiter whose time is up.
   */
  async #stayAtNode(waiter: Waiter): Promise<AtomicDecision> {
    let backoffMs = INITIAL_BACKOFF_MS;
    for (;;) {
      const hadTimeLeft = waiter.timeLeftMs > 0;
      try {
        return await waiter.send();
      } catch (error) {
        if (!(hasNoRoom(error) && hadTimeLeft)) throw error;
      }
      const delayMs = retryDelayMs(backoffMs, this.#connections.inFlightCount);
      await waiter.sleep(Math.min(delayMs, waiter.timeLeftMs));
      backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS);
    }
  }

  /** Gets a node's decision for a waiter whose time is up before its turn. */
  async #pollLast(waiter: Waiter): Promise<AtomicDecision> {
    this.#polls.join(waiter);
    try {
      // If even this turn does not come, the caller is still owed a node's answer.
      await waiter.sleep(this.#timeoutMs, this.#polls);
      return await waiter.poll();
    } finally {
      this.#polls.leave(waiter);
    }
  }
}

/** The result of a poll that does not end the wait. */
interface Refusal {
  allowed: false;
  retryAfterMs: number;
}

/** One call, and what it has learned from the requests that did not end it. */
class Waiter {
  readonly #wait: Wait;
  readonly #send: Send;
  readonly #controller = new AbortController();
  #wakeUp: (() => void) | undefined;
  #isSending = false;
  #mayHaveCounted = false;
  #failedClosed: UnavailableError | undefined;
  #hotKeyRefusal: RateLimiterError | undefined;

  constructor(wait: Wait, send: Send) {
    this.#wait = wait;
    this.#send = send;
  }

  get timeLeftMs(): number {
    return Math.max(0, this.#wait.endsAt - performance.now());
  }

  wake(): void {
    this.#wakeUp?.();
  }

  abort(reason: unknown): void {
    this.#controller.abort(reason);
    this.wake();
  }

  close(): void {
    this.abort(closedError(this.#isSending || this.#mayHaveCounted));
  }

  /** Ends early if the waiter has its turn in one of `queues`. Rejects if it is aborted. */
  async sleep(ms: number, ...queues: WaitQueue[]): Promise<void> {
    const { signal } = this.#controller;
    const isDue = signal.aborted || queues.some((queue) => queue.hasTurn(this));
    if (!isDue) {
      await new Promise<void>((resolve) => {
        const timer = setTimeout(resolve, Math.ceil(ms));
        this.#wakeUp = () => {
          clearTimeout(timer);
          resolve();
        };
      });
    }
    signal.throwIfAborted();
  }

  send(): Promise<AtomicDecision> {
    return this.#ask(this.#wait);
  }

  poll(): Promise<AtomicDecision> {
    return this.#ask({ ...this.#wait, endsAt: performance.now() });
  }

  /** Polls while there is time left, so that no outage, flood or `on_failure` ends the wait. */
  async pollEarly(): Promise<AtomicDecision | Refusal | "discarded"> {
    try {
      const result = await this.poll();
      const isDegraded = result.decisions.some(({ source }) => source === "degraded");
      if (!(result.allowed && isDegraded)) return result;

      // The other keys of the call have been counted.
      this.#mayHaveCounted = true;
      if (result instanceof Reservation) await result.cancel().catch(() => {});
      return "discarded";
    } catch (error) {
      if (hasNoRoom(error)) return { allowed: false, retryAfterMs: 0 };

      const isOutage = error instanceof UnavailableError && error.code !== "internal";
      if (!isOutage) throw error;
      this.#mayHaveCounted ||= error.mayHaveCounted;
      if (error.failsClosed) this.#failedClosed = error;
      return { allowed: false, retryAfterMs: error.retryAfterMs };
    }
  }

  /** If the policy fails closed or the key was hot, a later outage must not fail open. */
  finalError(error: unknown): unknown {
    if (!(error instanceof UnavailableError)) return error;
    const cause = error.failsClosed ? error : (this.#failedClosed ?? error);
    const mayHaveCounted = this.#mayHaveCounted || error.mayHaveCounted;
    if (this.#hotKeyRefusal && !cause.failsClosed) {
      const { message, code } = this.#hotKeyRefusal;
      return new RateLimiterError(message, { code, cause, mayHaveCounted });
    }
    if (cause.mayHaveCounted === mayHaveCounted) return cause;
    const { code, retryAfterMs, failsClosed } = cause;
    return outageError(code, { code, cause, retryAfterMs, failsClosed, mayHaveCounted });
  }

  async #ask(wait: Wait): Promise<AtomicDecision> {
    const { signal } = this.#controller;
    signal.throwIfAborted();
    this.#isSending = true;
    try {
      return await this.#send(wait, signal);
    } catch (error) {
      const isHotKey = error instanceof RateLimiterError && error.code === "key-overloaded";
      if (isHotKey) this.#hotKeyRefusal = error;
      throw error;
    } finally {
      this.#isSending = false;
    }
  }
}

/** Waiters in order of arrival. The first `maxInFlight` have their turn. */
class WaitQueue {
  readonly #maxInFlight: number;
  readonly #inFlight = new Set<Waiter>();
  readonly #held = new Set<Waiter>();

  constructor(maxInFlight: number) {
    this.#maxInFlight = maxInFlight;
  }

  get inFlightCount(): number {
    return this.#inFlight.size;
  }

  get heldCount(): number {
    return this.#held.size;
  }

  hasTurn(waiter: Waiter): boolean {
    return this.#inFlight.has(waiter);
  }

  /** However the call ends, the waiter must `leave`. */
  join(waiter: Waiter): void {
    this.#held.add(waiter);
    this.#advance();
  }

  leave(waiter: Waiter): void {
    this.#held.delete(waiter);
    this.#inFlight.delete(waiter);
    this.#advance();
  }

  close(): void {
    for (const waiter of [...this.#held, ...this.#inFlight]) waiter.close();
  }

  #advance(): void {
    for (const waiter of this.#held) {
      if (this.#inFlight.size >= this.#maxInFlight) return;
      this.#held.delete(waiter);
      this.#inFlight.add(waiter);
      waiter.wake();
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

/** Whether a node has refused a waiter for now, without counting it. */
function hasNoRoom(error: unknown): boolean {
  return error instanceof RateLimiterError && ["queue-full", "key-overloaded"].includes(error.code);
}

/** A thousand waiters that retried after 50 ms would leave the process time for nothing else. */
function retryDelayMs(backoffMs: number, retryingWaiters: number): number {
  return withJitter(Math.max(backoffMs, retryingWaiters * RETRY_SPACING_MS));
}

function clampWait(maxWaitMs: number): number {
  if (Number.isNaN(maxWaitMs)) {
    throw new RangeError(`maxWaitMs must be a number, but is ${maxWaitMs}`);
  }
  return Math.min(Math.max(0, maxWaitMs), MAX_WAIT_MS);
}
