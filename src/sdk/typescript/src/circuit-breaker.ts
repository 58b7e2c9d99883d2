import { IS_REQUEST_SCOPED, waitUntil } from "#runtime";
import { backgroundTimer, type Timer } from "./timers.js";

const FAILURES_TO_OPEN = 3;
/** The time between a failure and the next probe. */
const PROBE_PAUSE_MS = 1000;
const PROBE_TIMEOUT_MS = 3000;
/** If a probe is overdue by more than this, as in a frozen process, calls try the endpoint again. */
const MAX_OVERDUE_MS = 5000;

/** Resolves to whether the endpoint responded in time. Never rejects. */
type Probe = (timeoutMs: number) => Promise<boolean>;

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
  #closedAt = 0;
  #probeDueAt = 0;
  #timer: Timer | undefined;

  constructor(probe: Probe) {
    this.#probe = probe;
  }

  /** Returns whether a call should use the endpoint, and starts a probe if one is due. */
  admits(): boolean {
    if (this.#failures < FAILURES_TO_OPEN) return true;
    const overdueMs = performance.now() - this.#probeDueAt;
    if (overdueMs > MAX_OVERDUE_MS) return true;
    if (overdueMs >= 0) waitUntil(this.#runProbe());
    return false;
  }

  /** Counts a failed attempt, unless the endpoint has responded to another one since. */
  recordFailure(sentAt: number): void {
    if (sentAt < this.#closedAt) return;
    const now = performance.now();
    this.#failures++;
    const hasJustOpened = this.#failures === FAILURES_TO_OPEN;
    const wasStale = now - this.#probeDueAt > MAX_OVERDUE_MS;
    if (hasJustOpened || wasStale) this.#scheduleProbe();
  }

  close(): void {
    this.#failures = 0;
    this.#closedAt = performance.now();
    clearTimeout(this.#timer);
  }

  #scheduleProbe(): void {
    if (this.#failures < FAILURES_TO_OPEN) return;
    this.#probeDueAt = performance.now() + PROBE_PAUSE_MS;
    if (IS_REQUEST_SCOPED) return;
    clearTimeout(this.#timer);
    this.#timer = backgroundTimer(this.#probeDueAt, () => void this.#runProbe());
  }

  async #runProbe(): Promise<void> {
    clearTimeout(this.#timer);
    // If the runtime drops this probe, another one becomes due.
    this.#probeDueAt = performance.now() + PROBE_TIMEOUT_MS + PROBE_PAUSE_MS;
    if (await this.#probe(PROBE_TIMEOUT_MS)) this.close();
    else this.#scheduleProbe();
  }
}
