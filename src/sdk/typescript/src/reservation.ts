/// <reference lib="esnext.disposable" preserve="true" />

import { humanDuration } from "./duration.js";
import { InvalidRequestError, UnavailableError, UnknownReservationError } from "./errors.js";
import { backgroundTimer, type Timer } from "./timers.js";
import type { AtomicDecision, CallOptions, Decision } from "./types.js";

export const DEFAULT_TTL_MS = 60_000;
export const DEFAULT_MAX_HOLD_MS = 3_600_000;
/** The part of a time to live that a holder relies on. The rest allows for a late timer. */
const TTL_SHARE = 0.9;

export interface ReserveOptions extends CallOptions {
  /**
   * How long the reservation stays open without renewal. Defaults to a minute; at most a day,
   * or the policy's `max_ttl`.
   */
  ttlMs?: number;
  /** Repeating a request with the same id returns the same open reservation. Random by default. */
  id?: string;
  /** Whether to renew at a third of the time to live. Defaults to true. */
  autoRenew?: boolean;
  /**
   * When to stop renewing automatically and abort the reservation's `signal`, so that a forgotten
   * reservation expires. Defaults to an hour; may be `Infinity`.
   */
  maxHoldMs?: number;
  /**
   * Makes the reservation wait for its turn for at most this long. Like `Client.wait`, the call then
   * throws a `RateLimitExceededError` if it is denied. The time to live starts at the grant.
   */
  maxWaitMs?: number;
}

/** The requests that apply to an open reservation. */
export interface ReservationHandle {
  readonly estimates: readonly number[];
  readonly ttlMs: number;
  readonly maxHoldMs: number;
  /** The `performance.now()` from which the first time to live is counted. */
  readonly confirmedAt: number;
  /** The `performance.now()` from which `maxHoldMs` is counted. */
  readonly openedAt: number;
  readonly autoRenew: boolean;
  settle(costs: readonly number[]): Promise<void>;
  cancel(): Promise<void>;
  renew(signal?: AbortSignal): Promise<void>;
}

/**
 * Estimated costs that are counted until the real ones are known.
 *
 * A reservation renews itself until it is settled, cancelled or closed, so declare it with
 * `await using`, or call `close()` in a `finally` block. If it was denied or is degraded, nothing
 * is reserved and its methods do nothing.
 *
 * Settling, cancelling and closing take no signal, since they must also happen after the caller has
 * left. While every circuit breaker is open, they return at once and continue in the background.
 * After an `UnavailableError`, they are repeated once in the background. Failures there are logged.
 */
export class Reservation implements AtomicDecision, AsyncDisposable {
  readonly allowed: boolean;
  readonly retryAfterMs: number;
  readonly decisions: readonly Decision[];
  readonly #handle: ReservationHandle | undefined;
  readonly #lost = new AbortController();
  readonly #ended = new AbortController();
  /** When the latest request that the node confirmed was sent. The node counts from later. */
  #confirmedAt: number;
  #needsRelease = true;
  #lastFailure: unknown;
  #renewalTimer: Timer | undefined;
  #deadlineTimer: Timer | undefined;

  /** Use `Client.reserve` or `Client.reserveAll`. */
  constructor(result: AtomicDecision, handle?: ReservationHandle) {
    this.allowed = result.allowed;
    this.retryAfterMs = result.retryAfterMs;
    this.decisions = result.decisions;
    this.#handle = handle;
    this.#confirmedAt = handle?.confirmedAt ?? 0;
    if (handle?.autoRenew) {
      this.#scheduleRenewal(handle, handle.confirmedAt);
      // Unless somebody reads `signal`, a late renewal is still worth trying: the node may accept it.
      if (handle.maxHoldMs !== Infinity) this.#watchDeadline();
    }
  }

  /**
   * Aborts with an `UnknownReservationError` if the reservation and its concurrency permits are
   * lost, before its time to live runs out without a renewal, and after `maxHoldMs`.
   * Pass it to the reserved work.
   */
  get signal(): AbortSignal {
    this.#watchDeadline();
    return this.#lost.signal;
  }

  /**
   * Replaces the estimates with the real costs, one for each check. They may be lower or higher.
   */
  async settle(costs: number | readonly number[]): Promise<void> {
    this.#end();
    try {
      await this.#handle?.settle([costs].flat());
    } catch (error) {
      // Invalid costs leave the reservation open, and `close` must still release its permits.
      this.#needsRelease = error instanceof InvalidRequestError;
      throw error;
    }
  }

  /** Refunds the estimates. */
  async cancel(): Promise<void> {
    this.#end();
    await this.#handle?.cancel();
  }

  /** Restarts the time to live. This is only needed with `autoRenew: false`. */
  async renew(options: CallOptions = {}): Promise<void> {
    const sentAt = performance.now();
    try {
      await this.#handle?.renew(options.signal);
      this.#confirmedAt = Math.max(this.#confirmedAt, sentAt);
      this.#lastFailure = undefined;
    } catch (error) {
      this.#lastFailure = error;
      if (error instanceof UnknownReservationError) this.#lose(error);
      throw error;
    }
  }

  /** Settles at the estimates, unless `settle` or `cancel` has been called. */
  async close(): Promise<void> {
    if (!this.#handle || !this.#needsRelease) return;
    try {
      await this.settle(this.#handle.estimates);
    } catch (error) {
      // A reservation that expires also keeps its estimates counted.
      if (!(error instanceof UnavailableError || error instanceof UnknownReservationError)) {
        throw error;
      }
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #end(): void {
    this.#needsRelease = false;
    this.#stopTimers();
    this.#ended.abort();
  }

  #lose(error: UnknownReservationError): void {
    this.#stopTimers();
    if (!this.#ended.signal.aborted) this.#lost.abort(error);
  }

  #stopTimers(): void {
    clearTimeout(this.#renewalTimer);
    clearTimeout(this.#deadlineTimer);
  }

  /** Renews a third of the time to live after the previous attempt began, even if that hangs. */
  #scheduleRenewal(handle: ReservationHandle, previousAt: number): void {
    this.#renewalTimer = backgroundTimer(previousAt + handle.ttlMs / 3, () => {
      this.#scheduleRenewal(handle, performance.now());
      // A failure matters only if it leads to a loss, which `signal` reports.
      this.renew({ signal: this.#ended.signal }).catch(() => {});
    });
  }

  #watchDeadline(): void {
    if (!this.#handle || this.#ended.signal.aborted || this.#lost.signal.aborted) return;
    const { ttlMs, maxHoldMs, openedAt, autoRenew } = this.#handle;
    const expiry = this.#confirmedAt + ttlMs * TTL_SHARE;
    const deadline = autoRenew ? Math.min(expiry, openedAt + maxHoldMs) : expiry;
    if (performance.now() < deadline) {
      clearTimeout(this.#deadlineTimer);
      this.#deadlineTimer = backgroundTimer(deadline, () => this.#watchDeadline());
    } else {
      const message =
        deadline < expiry
          ? `the reservation is still open after ${humanDuration(maxHoldMs)}; close it, or raise maxHoldMs`
          : "the reservation was not renewed within its time to live; stop its work";
      const details = { code: "reservation-expired", cause: this.#lastFailure };
      this.#lose(new UnknownReservationError(message, details));
    }
  }
}
