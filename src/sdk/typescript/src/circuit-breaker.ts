import { IS_REQUEST_SCOPED, waitUntil } from "#runtime";
import { backgroundTimer, type Timer } from "./timers.js";

const FAILURES_TO_OPEN = 3;
/**
 * Requests that were in flight together and fail within this time count as one failure. Otherwise a
 * load balancer that loses one of its nodes would be skipped as a whole.
 */
const SAME_FAILURE_WINDOW_MS = 100;
/** The time between a failure and the next probe. */
const PROBE_PAUSE_MS = 1000;
const PROBE_TIMEOUT_MS = 3000;
/** A breaker stays open for this long after a failure. Probes renew it, unless they are frozen. */
const MAX_FAILURE_AGE_MS = PROBE_PAUSE_MS + PROBE_TIMEOUT_MS + 5000;
const WATCH_INTERVAL_MS = 1000;
/** An endpoint that holds waiters is suspect if it has not responded to anything for this long. */
const MAX_SILENCE_MS = 2000;

/** What a request has shown about its endpoint. */
export type Health = "up" | "down" | "unknown";

/** Never rejects. */
type Probe = (timeoutMs: number) => Promise<Health>;

type State = "closed" | "suspect" | "open" | "down";

/** An endpoint's failures since its last response. */
class Failures {
  /** Of calls and probes together. */
  count = 0;
  ofProbes = 0;
  lastAt = 0;
}

/**
 * Keeps calls away from an endpoint that does not respond, and probes it in the background.
 *
 * | State           | Event                             | Next state | Effect                     |
 * |-----------------|-----------------------------------|------------|----------------------------|
 * | closed          | `startProbing()`                  | suspect    | Probes start; calls go on. |
 * | closed, suspect | three calls or probes have failed | open       | Only probes are sent.      |
 * | open            | three probes have failed          | down       | Waiters leave too.         |
 * | open, down      | `MAX_FAILURE_AGE_MS` passes       | suspect    | One failure reopens it.    |
 * | any             | a response                        | closed     | Failures are forgotten.    |
 *
 * Timers end with their request on workerd, and stand still while a serverless function is frozen.
 * So the state is computed from counts and times, and a call starts the probe if no timer has.
 */
export class CircuitBreaker {
  readonly #probe: Probe;
  #respondedAt = 0;
  #failures = new Failures();
  /** Is set in every state but `closed`. */
  #nextProbe: { dueAt: number; timer?: Timer } | undefined;

  constructor(probe: Probe) {
    this.#probe = probe;
  }

  #state(): State {
    if (!this.#nextProbe) return "closed";
    const { count, ofProbes, lastAt } = this.#failures;
    const isOutdated = performance.now() >= lastAt + MAX_FAILURE_AGE_MS;
    if (count < FAILURES_TO_OPEN || isOutdated) return "suspect";
    return ofProbes < FAILURES_TO_OPEN ? "open" : "down";
  }

  /** Returns whether a call should use the endpoint, and starts a probe if one is due. */
  admits(): boolean {
    this.#probeIfDue();
    const state = this.#state();
    return state === "closed" || state === "suspect";
  }

  /** Whether waiters should leave. Only probes count, since calls may have short timeouts. */
  isDown(): boolean {
    this.#probeIfDue();
    return this.#state() === "down";
  }

  /**
   * Calls `hangUp` once the endpoint is down, and returns a function that stops watching. To a
   * waiter, a frozen node looks like a long queue. Probes tell them apart.
   */
  watch(hangUp: () => void): () => void {
    const look = () => {
      if (performance.now() - this.#respondedAt >= MAX_SILENCE_MS) this.startProbing();
      if (this.isDown()) hangUp();
      else timer = setTimeout(look, WATCH_INTERVAL_MS);
    };
    let timer = setTimeout(look, WATCH_INTERVAL_MS);
    return () => clearTimeout(timer);
  }

  /**
   * Counts a failed attempt, unless the endpoint has responded to another one since, or another one
   * has just failed with it.
   */
  recordFailure(sentAt: number, failedAt = performance.now()): void {
    const { lastAt } = this.#failures;
    const isSameFailure = sentAt < lastAt && failedAt - lastAt < SAME_FAILURE_WINDOW_MS;
    if (sentAt < this.#respondedAt || isSameFailure) return;
    this.#failures.lastAt = failedAt;
    this.#failures.count++;
    if (this.#failures.count >= FAILURES_TO_OPEN) this.startProbing();
  }

  /** Starts probing after a pause, unless the endpoint responds before then. */
  startProbing(): void {
    if (this.#state() === "closed") this.#scheduleProbe();
  }

  close(): void {
    clearTimeout(this.#nextProbe?.timer);
    this.#nextProbe = undefined;
    this.#failures = new Failures();
    this.#respondedAt = performance.now();
  }

  #scheduleProbe(): void {
    clearTimeout(this.#nextProbe?.timer);
    const dueAt = performance.now() + PROBE_PAUSE_MS;
    this.#nextProbe = { dueAt };
    if (IS_REQUEST_SCOPED) return;
    this.#nextProbe.timer = backgroundTimer(dueAt, () => void this.#runProbe());
  }

  #probeIfDue(): void {
    if (this.#nextProbe && performance.now() >= this.#nextProbe.dueAt) waitUntil(this.#runProbe());
  }

  async #runProbe(): Promise<void> {
    clearTimeout(this.#nextProbe?.timer);
    const sentAt = performance.now();
    const deadline = sentAt + PROBE_TIMEOUT_MS;
    // If the runtime drops this probe, another one becomes due.
    this.#nextProbe = { dueAt: deadline + PROBE_PAUSE_MS };

    const health = await this.#probe(PROBE_TIMEOUT_MS);
    if (health === "up") this.close();
    if (this.#state() === "closed") return;
    if (health === "down" && sentAt >= this.#respondedAt) {
      this.#failures.ofProbes++;
      // A probe that was frozen in flight fails long after its deadline, which is no news.
      this.recordFailure(sentAt, Math.min(performance.now(), deadline));
    }
    this.#scheduleProbe();
  }
}
