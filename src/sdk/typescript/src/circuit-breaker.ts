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

/**
 * Opens when several calls in a row have failed to reach an endpoint, and then probes the endpoint
 * in the background until it responds.
 *
 * Timers end with their request on workerd, and stand still while a serverless function is frozen.
 * So the state is only a count and times, and a call starts the probe if no timer has.
 */
export class CircuitBreaker {
  readonly #probe: Probe;
  #failures = 0;
  #failedProbes = 0;
  #closedAt = 0;
  #failedAt = 0;
  #openUntil = 0;
  /** Is set while the endpoint is being probed. */
  #probeDueAt: number | undefined;
  #timer: Timer | undefined;

  constructor(probe: Probe) {
    this.#probe = probe;
  }

  /** Returns whether a call should use the endpoint, and starts a probe if one is due. */
  admits(): boolean {
    if (this.#probeDueAt === undefined) return true;
    const now = performance.now();
    if (now >= this.#probeDueAt) waitUntil(this.#runProbe());
    return now >= this.#openUntil;
  }

  /** Whether waiters should leave. Only probes count, since calls may have short timeouts. */
  isDown(): boolean {
    return !this.admits() && this.#failedProbes >= FAILURES_TO_OPEN;
  }

  /**
   * Calls `hangUp` once the endpoint is down, and returns a function that stops watching. To a
   * waiter, a frozen node looks like a long queue. Probes tell them apart.
   */
  watch(hangUp: () => void): () => void {
    const look = () => {
      if (performance.now() - this.#closedAt >= MAX_SILENCE_MS) this.suspect();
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
    const isSameFailure =
      sentAt < this.#failedAt && failedAt - this.#failedAt < SAME_FAILURE_WINDOW_MS;
    if (sentAt < this.#closedAt || isSameFailure) return;
    this.#failedAt = failedAt;
    this.#failures++;
    if (this.#failures < FAILURES_TO_OPEN) return;
    this.#openUntil = failedAt + MAX_FAILURE_AGE_MS;
    this.suspect();
  }

  /** Starts probing after a pause, unless the endpoint responds until then. */
  suspect(): void {
    if (this.#probeDueAt === undefined) this.#scheduleProbe();
  }

  close(): void {
    this.#failures = 0;
    this.#failedProbes = 0;
    this.#openUntil = 0;
    this.#probeDueAt = undefined;
    this.#closedAt = performance.now();
    clearTimeout(this.#timer);
  }

  #scheduleProbe(): void {
    this.#probeDueAt = performance.now() + PROBE_PAUSE_MS;
    if (IS_REQUEST_SCOPED) return;
    clearTimeout(this.#timer);
    this.#timer = backgroundTimer(this.#probeDueAt, () => void this.#runProbe());
  }

  async #runProbe(): Promise<void> {
    clearTimeout(this.#timer);
    const sentAt = performance.now();
    const deadline = sentAt + PROBE_TIMEOUT_MS;
    // If the runtime drops this probe, another one becomes due.
    this.#probeDueAt = deadline + PROBE_PAUSE_MS;

    const health = await this.#probe(PROBE_TIMEOUT_MS);
    if (health === "up") this.close();
    if (this.#probeDueAt === undefined) return;
    if (health === "down" && sentAt >= this.#closedAt) {
      this.#failedProbes++;
      // A probe that was frozen in flight fails long after its deadline, which is no news.
      this.recordFailure(sentAt, Math.min(performance.now(), deadline));
    }
    this.#scheduleProbe();
  }
}
