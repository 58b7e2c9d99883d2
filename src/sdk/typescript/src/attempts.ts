// The retry rules, without any I/O.
//
// | failure               | retries            | delay                                      |
// |-----------------------|--------------------|--------------------------------------------|
// | not sent              | until the deadline | once every endpoint has failed             |
// | may have been counted | 2, if repeatable   | likewise, or always if a node reported it  |
// | 503 `unavailable`     | 4                  | once every endpoint has failed             |
// | a lasting outage      | each endpoint once | none                                       |
// | any other 503         | 4                  | always                                     |
// | TLS handshake         | each endpoint once | none                                       |
//
// A lone endpoint may be a load balancer, so a lasting outage there gets 4 retries, all at once.
// A waiter outlasts an outage: these bounds and its timeout count only from the end of its wait.
// A bug in a node (`internal`) is no outage, so `MAX_RESENDS` of those bounds the whole call.

import {
  LastingOutageError,
  outageError,
  TransportError,
  UnauthorizedError,
  UnavailableError,
} from "./errors.js";

/** The largest `wait_ms` and `waited_ms` that a node accepts: a day. */
export const MAX_WAIT_MS = 86_400_000;
const MAX_REQUESTS = 5;
const MAX_RESENDS = 2;
export const INITIAL_BACKOFF_MS = 50;
export const MAX_BACKOFF_MS = 1000;
/** A request that a node has held for this long was waiting, rather than failing. */
const MIN_QUEUED_TIME_MS = 1000;

/** What makes a call a waiter. Times are those of `performance.now()`. */
export interface Wait {
  /** When the call began to wait, which is its rank in a node's queue. */
  readonly startedAt: number;
  readonly endsAt: number;
  /** Called for an outage during which the waiter keeps waiting. */
  readonly onOutage?: (error: UnavailableError) => void;
}

/** An outage, or a failed TLS handshake: another node's certificate may be in order. */
export type Failure = UnavailableError | UnauthorizedError;

export function isRetryable(error: unknown): error is Failure {
  if (error instanceof UnauthorizedError) return error.code === "tls-failed";
  return error instanceof UnavailableError;
}

/** The failed attempts of one call or batch. Endpoints are identified by their URLs. */
export class Attempts {
  readonly #timeoutMs: number;
  readonly #wait: Wait | undefined;
  #deadline: number;
  #mayHaveCounted = false;
  #internalErrors = 0;
  #failures: { url: URL; error: Failure }[] = [];
  /** The failure that `toError` reports. */
  #reported: { url: URL; error: Failure } | undefined;
  #backoffMs = INITIAL_BACKOFF_MS;
  /** The index in `#failures` of the first attempt since the last delay. */
  #roundStart = 0;
  /** How many of the first `#failures` count towards no bound. */
  #exempt = 0;

  /** `deadline` is a `performance.now()` time. */
  constructor(deadline: number, wait?: Wait) {
    this.#deadline = deadline;
    this.#timeoutMs = deadline - performance.now();
    this.#wait = wait;
  }

  /** When to stop trying. For a waiter, this moves on until its time is up. */
  get deadline(): number {
    if (!this.#wait) return this.#deadline;
    const waitedUntil = Math.min(performance.now(), this.#wait.endsAt);
    return Math.max(this.#deadline, waitedUntil + this.#timeoutMs);
  }

  /** The time that a waiter has left, or `undefined` for any other call. */
  get waitMs(): number | undefined {
    if (!this.#wait) return undefined;
    return Math.max(0, Math.round(this.#wait.endsAt - performance.now()));
  }

  /** The time that a waiter has waited so far, or 0 for any other call. */
  get waitedMs(): number {
    if (!this.#wait) return 0;
    return Math.min(Math.floor(performance.now() - this.#wait.startedAt), MAX_WAIT_MS);
  }

  /** Returns a copy, for those calls of a batch that are retried apart from the others. */
  fork(): Attempts {
    const copy = new Attempts(this.deadline);
    copy.#failures = [...this.#failures];
    copy.#reported = this.#reported;
    copy.#mayHaveCounted = this.#mayHaveCounted;
    copy.#internalErrors = this.#internalErrors;
    copy.#backoffMs = this.#backoffMs;
    copy.#roundStart = this.#roundStart;
    return copy;
  }

  extendDeadline(ms: number): void {
    this.#deadline += ms;
  }

  record(url: URL, error: Failure): void {
    this.#failures.push({ url, error });
    this.#mayHaveCounted ||= error.mayHaveCounted;
    if (error.code === "internal") this.#internalErrors++;
    if (!this.#reported || precedence(error) >= precedence(this.#reported.error)) {
      this.#reported = { url, error };
    }
  }

  /** Exempts the failures so far from the bounds on retries, since the waiter had time left. */
  sitOut(sentAt: number, error: UnavailableError, isReachable: boolean): void {
    // A long outage must not pile up failures, so only each endpoint's latest one is kept.
    const round = this.#failures.slice(this.#roundStart);
    this.#failures = this.#failures.filter(
      (failure, _, all) => failure === all.findLast(({ url }) => url === failure.url),
    );
    this.#roundStart = this.#failures.findIndex((failure) => round.includes(failure));
    this.#exempt = this.#failures.length;

    const wasQueued = wasSent(error) && performance.now() - sentAt >= MIN_QUEUED_TIME_MS;
    if (wasQueued) this.#backoffMs = INITIAL_BACKOFF_MS;
    // One lost connection is no outage: a proxy may end each request after a minute.
    if (this.#backoffMs === MAX_BACKOFF_MS || !isReachable) this.#wait?.onOutage?.(error);
  }

  get lastUrl(): URL | undefined {
    return this.#failures.at(-1)?.url;
  }

  get mayHaveCounted(): boolean {
    return this.#mayHaveCounted;
  }

  hasTried(url: URL): boolean {
    return this.#failures.some((failure) => failure.url === url);
  }

  /** Returns the milliseconds to wait before an attempt at `url`, or `undefined` to give up. */
  delayBefore(url: URL, isRepeatable: boolean, isLone: boolean): number | undefined {
    const last = this.#failures.at(-1)?.error;
    if (!last) return 0;
    if (this.#internalErrors > MAX_RESENDS) return undefined;

    const errors = this.#failures.slice(this.#exempt).map(({ error }) => error);
    const requests = errors.filter(wasSent).length;
    const maybeCounted = errors.filter((error) => error.mayHaveCounted).length;
    const maxResends = isRepeatable ? MAX_RESENDS : 0;
    if (requests >= MAX_REQUESTS || maybeCounted > maxResends) return undefined;

    const isUntried = !this.hasTried(url);
    if (!(last instanceof UnavailableError)) return isUntried ? 0 : undefined;
    const isLasting = last instanceof LastingOutageError;
    const concernsOneNode = last instanceof TransportError || last.code === "unavailable";
    if ((concernsOneNode || isLasting) && isUntried) return 0;
    if (!isUntried && errors.some((error) => error instanceof LastingOutageError)) {
      return isLone && isLasting ? 0 : undefined;
    }
    const round = this.#failures.slice(this.#roundStart);
    if (!wasSent(last) && round.every((failure) => failure.url !== url)) return 0;

    const delayMs = Math.max(withJitter(this.#backoffMs), last.retryAfterMs);
    this.#backoffMs = Math.min(2 * this.#backoffMs, MAX_BACKOFF_MS);
    this.#roundStart = this.#failures.length;
    const { waitMs } = this;
    if (waitMs) return Math.min(delayMs, waitMs);
    return performance.now() + delayMs < this.deadline ? delayMs : undefined;
  }

  /**
   * Returns the error of a call that has given up. A failure that must not fail open takes
   * precedence: `counts-unavailable` followed by a timeout is still `counts-unavailable`.
   */
  toError(mayHaveCounted: boolean): Failure {
    const failure = this.#reported;
    if (!failure) return outageError("timed out", { code: "deadline-exceeded" });

    const { url, error } = failure;
    const details = { code: error.code, cause: error, mayHaveCounted };
    if (!(error instanceof UnavailableError)) return new UnauthorizedError(error.message, details);
    const { retryAfterMs, failsClosed } = error;
    const reason = `${url.origin}: ${error.message}`;
    return outageError(reason, { ...details, retryAfterMs, failsClosed });
  }
}

export function withJitter(backoffMs: number): number {
  return backoffMs * (1 + Math.random() / 2);
}

function precedence(error: Failure): number {
  if (!(error instanceof UnavailableError)) return 2;
  return error.failsClosed ? 1 : 0;
}

function wasSent(error: Failure): boolean {
  return error instanceof TransportError ? error.wasSent : error instanceof UnavailableError;
}
