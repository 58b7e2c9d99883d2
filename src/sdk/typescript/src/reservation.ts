import { UnavailableError, UnknownReservationError } from "./errors.js";
import type { CallOptions, Decision, GroupDecision } from "./types.js";

/** The requests that apply to an open reservation. */
export interface Lease {
  readonly estimates: readonly number[];
  /** `undefined` disables renewal. */
  readonly renewEveryMs: number | undefined;
  settle(costs: readonly number[], signal?: AbortSignal): Promise<void>;
  cancel(signal?: AbortSignal): Promise<void>;
  renew(signal?: AbortSignal): Promise<void>;
}

/**
 * Estimated costs that are counted until the real ones are known.
 *
 * A reservation renews itself until it is settled, cancelled or closed, so declare it with
 * `await using`, or call `close()` in a `finally` block. If it was denied or is degraded, nothing
 * is reserved and its methods do nothing.
 */
export class Reservation implements GroupDecision, AsyncDisposable {
  readonly allowed: boolean;
  readonly retryAfterMs: number;
  readonly decisions: readonly Decision[];
  readonly #lease: Lease | undefined;
  readonly #renewalFailed = new AbortController();
  readonly #ended = new AbortController();
  #timer: ReturnType<typeof setInterval> | undefined;

  /** Use `Client.reserve` or `Client.reserveAll`. */
  constructor(group: GroupDecision, lease?: Lease) {
    this.allowed = group.allowed;
    this.retryAfterMs = group.retryAfterMs;
    this.decisions = group.decisions;
    this.#lease = lease;
    if (lease?.renewEveryMs) {
      this.#timer = setInterval(() => this.#renewInBackground(), lease.renewEveryMs);
      // Renewal must not keep the process alive. Only some runtimes have `unref`.
      this.#timer.unref?.();
    }
  }

  /** Aborts if a renewal fails, with the error as its reason. Pass it to the reserved work. */
  get signal(): AbortSignal {
    return this.#renewalFailed.signal;
  }

  /**
   * Replaces the estimates with the real costs, one for each check. They may be lower or higher.
   * After an `UnavailableError`, it is safe to call this again.
   */
  async settle(costs: number | readonly number[], options: CallOptions = {}): Promise<void> {
    this.#end();
    await this.#lease?.settle([costs].flat(), options.signal);
  }

  /** Refunds the estimates. After an `UnavailableError`, it is safe to call this again. */
  async cancel(options: CallOptions = {}): Promise<void> {
    this.#end();
    await this.#lease?.cancel(options.signal);
  }

  /** Restarts the time to live. This is only needed with `autoRenew: false`. */
  async renew(options: CallOptions = {}): Promise<void> {
    await this.#lease?.renew(options.signal);
  }

  /** Settles at the estimates, unless `settle` or `cancel` has been called. */
  async close(): Promise<void> {
    if (!this.#lease || this.#ended.signal.aborted) return;
    try {
      await this.settle(this.#lease.estimates);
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
    clearInterval(this.#timer);
    this.#ended.abort();
  }

  #renewInBackground(): void {
    this.renew({ signal: this.#ended.signal }).catch((error: unknown) => {
      if (this.#ended.signal.aborted) return;
      if (!(error instanceof UnavailableError)) clearInterval(this.#timer);
      this.#renewalFailed.abort(error);
    });
  }
}
