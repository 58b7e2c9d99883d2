import { RateLimiterError, UnavailableError } from "./errors.js";
import type { AtomicDecision, Check } from "./types.js";

const WARNING_INTERVAL_MS = 60_000;
const MAX_LOGGED_LENGTH = 64;
/** Any end user can cause these with a key or a cost. They must not use up a warning. */
const UNLOGGED_CODES = ["key-empty", "key-too-long", "cost-above-limit", "bad-request"];

/** The methods of `console` that the client uses. A logger of pino or winston works too. */
export interface Logger {
  /**
   * Receives a message when calls fail. Each kind of failure, such as an outage, is logged at most
   * once a minute.
   */
  warn(message: string): void;
  /** Receives the message `rate limiter recovered` when calls succeed again after a warning. */
  info(message: string): void;
}

/** How a call ended. The hook {@link ClientOptions.onOutcome} receives it. */
export interface Outcome {
  /**
   * The kind of call. Every call that waits is reported as `"wait"`, including a reservation with
   * `maxWaitMs`. Leave those calls out of your latency metrics, because their duration includes the
   * time that they have waited.
   */
  readonly operation: "check" | "check_all" | "peek" | "charge" | "reserve" | "wait";
  /** The policy of each of the call's checks, in order. */
  readonly policies: readonly string[];
  /**
   * Whether the call was allowed, was denied or has failed. A successful charge is reported as
   * `"allowed"`, even if its cost did not fit into the limit.
   */
  readonly result: "allowed" | "denied" | "error";
  /**
   * Whether the decision was made without the key's counts because of an outage. The client's
   * `onUnavailable` or the policy's `on_failure` has then decided.
   */
  readonly degraded: boolean;
  /**
   * The error with which the call has failed, or the error that has led to a degraded decision.
   * Otherwise it is `undefined`.
   */
  readonly error: unknown;
  /** How long the call took, in milliseconds, including its retries. */
  readonly durationMs: number;
}

interface Call {
  readonly operation: Outcome["operation"];
  readonly checks: readonly Check[];
  /** A `performance.now()` time. */
  readonly startedAt: number;
  readonly signal?: AbortSignal;
}

/** Tells the application about its calls: all of them by a callback, and failures in its log. */
export class Reporter {
  readonly #logger: Logger;
  readonly #onOutcome: ((outcome: Outcome) => unknown) | undefined;
  // Each kind of warning has its own throttle, so that none can hide an outage.
  readonly #outages: ThrottledWarning;
  readonly #rejections: ThrottledWarning;
  readonly #reservations: ThrottledWarning;
  #lastUnreadablePause: string | undefined;

  constructor(logger: Logger, onOutcome?: (outcome: Outcome) => unknown) {
    this.#logger = logger;
    this.#onOutcome = onOutcome;
    this.#outages = new ThrottledWarning(logger);
    this.#rejections = new ThrottledWarning(logger);
    this.#reservations = new ThrottledWarning(logger);
  }

  /** Reports a call's decision, its error, or both if the error led to a degraded decision. */
  report(call: Call, decision: AtomicDecision | undefined, error?: unknown): void {
    const degraded = decision?.decisions.find(({ source }) => source === "degraded");
    const cause = degraded && !error ? countsUnavailable(degraded.policy) : error;
    if (cause instanceof RateLimiterError) {
      this.#logFailure(call, decision, cause);
    } else if (decision) {
      this.#outages.recover(call, decision);
      this.#rejections.recover(call, decision);
    }

    const onOutcome = this.#onOutcome;
    if (!onOutcome) return;
    void ignoreErrors(() =>
      onOutcome({
        operation: call.operation,
        policies: call.checks.map(({ policy }) => policy),
        result: resultOf(decision),
        degraded: degraded !== undefined,
        error: cause,
        durationMs: performance.now() - call.startedAt,
      }),
    );
  }

  /** Logs an outage during which a waiter keeps waiting. */
  waiterDelayed({ code, message }: UnavailableError): void {
    this.#outages.warn(`rate limiter check failed, and keeps waiting: ${code}: ${message}`);
  }

  /** Logs a duration that `pause` cannot read, but only once if a provider keeps sending it. */
  unreadablePause(value: string): void {
    const quoted = JSON.stringify(value.slice(0, MAX_LOGGED_LENGTH));
    if (quoted === this.#lastUnreadablePause) return;
    this.#lastUnreadablePause = quoted;
    const problem = `rate limiter cannot read the duration ${quoted}, and pauses for 1 s`;
    const advice = 'pass milliseconds, a Retry-After header, or a duration such as "6m0s"';
    void ignoreErrors(() => this.#logger.warn(`${problem}; ${advice}`));
  }

  /** Logs the failure of clean-up that no caller waits for. */
  cleanUpFailed(error: unknown): void {
    // The error's message might quote the reservation's token.
    const cause = error instanceof RateLimiterError ? error.code : "unexpected error";
    const problem = `could not close a reservation: ${cause}`;
    if (error instanceof UnavailableError) {
      this.#outages.warn(`rate limiter check failed: ${problem}`);
    } else {
      this.#reservations.warn(`rate limiter ${problem}`);
    }
  }

  #logFailure(call: Call, decision: AtomicDecision | undefined, error: RateLimiterError): void {
    const isCallersFault = error === call.signal?.reason || UNLOGGED_CODES.includes(error.code);
    if (isCallersFault) return;

    const isOutage = error instanceof UnavailableError;
    const warning = isOutage ? this.#outages : this.#rejections;
    // Any decision shows that the nodes are back, but not that an unknown policy now exists.
    const affected = isOutage && !error.failsClosed ? [] : call.checks.map(({ policy }) => policy);
    const effect = decision ? `, and the request was ${resultOf(decision)}` : "";
    warning.warn(`rate limiter check failed${effect}: ${error.code}: ${error.message}`, affected);
  }
}

/**
 * Logs at most one warning per interval, and one recovery for each. A recovery does not restart the
 * interval, so alternating outcomes cannot flood the log.
 */
class ThrottledWarning {
  readonly #logger: Logger;
  #warnedAt = Number.NEGATIVE_INFINITY;
  #suppressed = 0;
  #awaitsRecovery = false;
  #affected: readonly string[] = [];

  constructor(logger: Logger) {
    this.#logger = logger;
  }

  /** If particular policies are `affected`, only a decision for them is a recovery. */
  warn(message: string, affected: readonly string[] = []): void {
    const now = performance.now();
    if (now - this.#warnedAt < WARNING_INTERVAL_MS) {
      this.#suppressed++;
      return;
    }
    const others = this.#suppressed > 0 ? `; ${this.#suppressed} more were suppressed` : "";
    this.#warnedAt = now;
    this.#suppressed = 0;
    this.#awaitsRecovery = true;
    this.#affected = affected;
    void ignoreErrors(() => this.#logger.warn(message + others));
  }

  recover(call: Call, { decisions }: AtomicDecision): void {
    if (!this.#awaitsRecovery) return;
    // Neither a cached denial nor a call from before the failure shows that the failure is over.
    const isCached = decisions.some(({ source }) => source === "cached");
    if (isCached || call.startedAt < this.#warnedAt) return;
    const policies = call.checks.map(({ policy }) => policy);
    if (!this.#affected.every((policy) => policies.includes(policy))) return;

    this.#awaitsRecovery = false;
    void ignoreErrors(() => this.#logger.info("rate limiter recovered"));
  }
}

/** The cause of a decision that a node has degraded. */
function countsUnavailable(policy: string): UnavailableError {
  const message = `the counts of policy "${policy}" are unavailable`;
  return new UnavailableError(message, { code: "counts-unavailable", failsClosed: true });
}

function resultOf(decision: AtomicDecision | undefined): Outcome["result"] {
  if (!decision) return "error";
  return decision.allowed ? "allowed" : "denied";
}

/** Calls the application at once. Its broken metrics or logging must not break its requests. */
async function ignoreErrors(callback: () => unknown): Promise<void> {
  try {
    await callback();
  } catch {}
}
