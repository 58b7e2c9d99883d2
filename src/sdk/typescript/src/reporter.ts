import { RateLimiterError } from "./errors.js";
import type { AtomicDecision, Check } from "./types.js";

const WARNING_INTERVAL_MS = 60_000;
/** Any end user can cause these with a key or a cost. They must not hide an outage's warning. */
const UNLOGGED_CODES = ["key-empty", "key-too-long", "cost-above-limit", "bad-request"];

/** The part of `console` that the client uses. The loggers of pino and winston have it too. */
export interface Logger {
  warn(message: string): void;
  info(message: string): void;
}

/** How a check, an atomic check or a reservation ended. */
export interface Outcome {
  readonly operation: "check" | "check_all" | "reserve";
  /** The policy of each check, in order. */
  readonly policies: readonly string[];
  readonly result: "allowed" | "denied" | "error";
  /** Whether `onUnavailable` or a policy's `on_failure` decided. */
  readonly degraded: boolean;
  /** What the call rejected with, or the error that `onUnavailable` replaced. */
  readonly error: unknown;
  readonly durationMs: number;
}

interface Call {
  readonly operation: Outcome["operation"];
  readonly checks: readonly Check[];
  /** A `performance.now()` time. */
  readonly startedAt: number;
  readonly signal: AbortSignal | undefined;
}

/** Tells the application about its calls: all of them by a callback, and failures in its log. */
export class Reporter {
  readonly #logger: Logger;
  readonly #onOutcome: ((outcome: Outcome) => unknown) | undefined;
  #warnedAt = Number.NEGATIVE_INFINITY;
  #suppressed = 0;
  #awaitsRecovery = false;

  constructor(logger: Logger, onOutcome?: (outcome: Outcome) => unknown) {
    this.#logger = logger;
    this.#onOutcome = onOutcome;
  }

  /** Reports a call's decision, its error, or both if the error led to a degraded decision. */
  report(call: Call, decision: AtomicDecision | undefined, error?: unknown): void {
    const degraded = decision?.decisions.find(({ source }) => source === "degraded");
    if (error instanceof RateLimiterError) {
      const isCallersFault = error === call.signal?.reason || UNLOGGED_CODES.includes(error.code);
      if (!isCallersFault) this.#logFailure(`${error.code}: ${error.message}`, decision);
    } else if (degraded) {
      this.#logFailure(`the counts of policy "${degraded.policy}" are unavailable`, decision);
    } else if (decision && this.#awaitsRecovery) {
      this.#logRecovery(call, decision);
    }

    const onOutcome = this.#onOutcome;
    if (!onOutcome) return;
    void ignoreErrors(() =>
      onOutcome({
        operation: call.operation,
        policies: call.checks.map(({ policy }) => policy),
        result: resultOf(decision),
        degraded: degraded !== undefined,
        error,
        durationMs: performance.now() - call.startedAt,
      }),
    );
  }

  /** A recovery does not restart the interval, so alternating outcomes cannot flood the log. */
  #logFailure(cause: string, decision: AtomicDecision | undefined): void {
    const now = performance.now();
    if (now - this.#warnedAt < WARNING_INTERVAL_MS) {
      this.#suppressed++;
      return;
    }
    const effect = decision ? `, and the request was ${resultOf(decision)}` : "";
    const others = this.#suppressed > 0 ? `; ${this.#suppressed} more were suppressed` : "";
    const message = `rate limiter check failed${effect}: ${cause}${others}`;
    this.#warnedAt = now;
    this.#suppressed = 0;
    this.#awaitsRecovery = true;
    void ignoreErrors(() => this.#logger.warn(message));
  }

  #logRecovery(call: Call, { decisions }: AtomicDecision): void {
    // Neither a cached denial nor a call from before the failure shows that the failure is over.
    const isCached = decisions.some(({ source }) => source === "cached");
    if (isCached || call.startedAt < this.#warnedAt) return;
    this.#awaitsRecovery = false;
    void ignoreErrors(() => this.#logger.info("rate limiter recovered"));
  }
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
