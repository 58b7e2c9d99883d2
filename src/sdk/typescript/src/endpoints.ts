import { IS_REQUEST_SCOPED } from "#runtime";
import { type Attempts, isRetryable, type Wait } from "./attempts.js";
import { CircuitBreaker, type Health } from "./circuit-breaker.js";
import { ConnectionLimit } from "./connection-limit.js";
import { FIRST_MEASUREMENT_DELAY_MS, measureDistances, nearest } from "./distance.js";
import {
  closedError,
  outageError,
  ProtocolError,
  TransportError,
  UnavailableError,
} from "./errors.js";
import type { Settings } from "./options.js";
import { rejectProxyFailure } from "./protocol.js";
import { sleep } from "./timers.js";
import { type HttpRequest, type HttpResponse, type Transport, timeoutError } from "./transport.js";

/** The part of an attempt's time that the node may use. The rest is for its response to arrive. */
const NODE_TIME_SHARE = 0.8;
/** The largest `timeout_ms` that a node accepts. */
const MAX_NODE_TIMEOUT_MS = 60_000;
/** How often a waiter looks whether a probe has been answered. */
const DOWN_CHECK_INTERVAL_MS = 1000;
const HEALTH_REQUEST: HttpRequest = { method: "GET", path: "/healthz", isProbe: true };

export interface Operation<T> {
  /** Builds the request for the next attempt. */
  request(): HttpRequest;
  /** Interprets a response from `url`. Throwing an `UnavailableError` may lead to a retry. */
  decode(response: HttpResponse, url: URL): T;
  /** Forbids resending a request that may have been executed. */
  atMostOnce?: boolean;
  /** Marks a request that changes nothing although it is not a GET. */
  isReadOnly?: boolean;
  /** Marks a renewal, a close or a charge, which goes first and is never shed. */
  isUrgent?: boolean;
  signal?: AbortSignal;
}

interface Endpoint {
  readonly url: URL;
  readonly breaker: CircuitBreaker;
  readonly connections: ConnectionLimit;
}

/**
 * Sends requests to one node, and moves on to the next when it fails. That node is a random one of
 * the nearest, so that clients spread out. Calls start the measurements, so an idle client sends
 * nothing.
 */
export class Endpoints {
  readonly #all: Endpoint[];
  readonly #transport: Transport;
  readonly #headers: Record<string, string>;
  readonly #rebalanceIntervalMs: number;
  #preferred: Endpoint | undefined;
  #rebalanceAt = 0;
  #distances = new Map<Endpoint, number>();
  #measureAt: number;
  #lastFailure: TransportError | undefined;
  #isClosed = false;

  constructor({ urls, transport, token, rebalanceIntervalMs }: Settings) {
    this.#all = urls.map((url) => ({
      url,
      breaker: new CircuitBreaker((timeoutMs) => this.#probe(url, timeoutMs)),
      connections: new ConnectionLimit(),
    }));
    this.#transport = transport;
    this.#headers = { "content-type": "application/json" };
    if (token) this.#headers.authorization = `Bearer ${token}`;
    this.#rebalanceIntervalMs = rebalanceIntervalMs;
    // A Worker is in none of the zones, and measuring would use up its request's subrequests.
    const shouldMeasure = urls.length > 1 && !IS_REQUEST_SCOPED;
    this.#measureAt = shouldMeasure ? performance.now() + FIRST_MEASUREMENT_DELAY_MS : Infinity;
  }

  /** Whether any circuit breaker admits calls. */
  isReachable(): boolean {
    return this.#all.some(({ breaker }) => breaker.admits());
  }

  /** Fails a new call at once if every circuit breaker is open, unless it has time to wait. */
  requireReachable(wait?: Wait): void {
    if (wait && performance.now() < wait.endsAt) return;
    if (this.isReachable()) return;
    const cause = this.#lastFailure;
    const reason = `every endpoint has failed repeatedly, most recently with: ${cause?.message}`;
    throw outageError(reason, { code: "unavailable", cause });
  }

  /** Tries `operation` until it succeeds or `attempts` gives up, even if all breakers are open. */
  async run<T>(operation: Operation<T>, attempts: Attempts): Promise<T> {
    const { signal, atMostOnce } = operation;
    let isReadOnly = false;

    while (!this.#isClosed) {
      if (attempts.waitMs && this.#areAllDown()) {
        // Probes will notice the recovery. A frozen node could count each resend later.
        await sleep(Math.min(attempts.waitMs, DOWN_CHECK_INTERVAL_MS), signal);
        if (!attempts.waitMs && this.#areAllDown()) break;
        continue;
      }
      const candidates = this.#candidates();
      const { lastUrl } = attempts;
      const endpoint = lastUrl
        ? (this.#after(lastUrl, candidates)[0] as Endpoint)
        : this.#first(candidates);
      const { url } = endpoint;

      const delayMs = attempts.delayBefore(url, !atMostOnce, this.#all.length === 1);
      if (delayMs === undefined) break;
      if (delayMs > 0) await sleep(delayMs, signal);
      signal?.throwIfAborted();
      const sentAt = performance.now();
      const remainingMs = attempts.deadline - sentAt;
      if (remainingMs <= 0 || this.#isClosed) break;

      // Keeping half of the time for the untried nodes lets the call survive one that hangs.
      const hasSpare =
        candidates.some((each) => each !== endpoint && !attempts.hasTried(each.url)) ||
        (!lastUrl && this.#transport.hasSeveralNodes?.(url) === true);
      const timeoutMs = hasSpare && !atMostOnce ? remainingMs / 2 : remainingMs;
      const request = nextRequest(operation, timeoutMs, attempts);
      // A request that cannot be resent has all of the time, but only once it is connected.
      request.connectsEarly = hasSpare && atMostOnce;
      isReadOnly = operation.isReadOnly ?? request.method === "GET";
      try {
        const response = await (request.waitMs === undefined
          ? this.#sendInTurn(endpoint, request, timeoutMs, operation, attempts)
          : this.#sendWaiter(endpoint, request, timeoutMs, signal));
        endpoint.breaker.close();
        return operation.decode(response, url);
      } catch (error) {
        // If callers always give up before the timeout, only probes can tell that a node hangs.
        if (signal?.aborted && !this.#isClosed) endpoint.breaker.startProbing();
        signal?.throwIfAborted();
        this.#noteFailure(endpoint, sentAt, error, attempts);
        if (!isRetryable(error)) throw error;
        attempts.record(url, error);
        if (request.waitMs && error instanceof UnavailableError) {
          attempts.sitOut(sentAt, error, this.isReachable());
        }
      }
    }

    const mayHaveCounted = attempts.mayHaveCounted && !isReadOnly;
    throw this.#isClosed ? closedError(mayHaveCounted) : attempts.toError(mayHaveCounted);
  }

  closeBreakers(): void {
    for (const { breaker } of this.#all) breaker.close();
  }

  close(): void {
    this.#isClosed = true;
    this.closeBreakers();
    for (const { connections } of this.#all) connections.close();
    this.#transport.close();
  }

  #areAllDown(): boolean {
    return this.#all.every(({ breaker }) => breaker.isDown());
  }

  /** Returns the endpoints whose breakers admit calls, or all of them if there are none. */
  #candidates(): Endpoint[] {
    const admitting = this.#all.filter(({ breaker }) => breaker.admits());
    return admitting.length > 0 ? admitting : this.#all;
  }

  /** Returns the endpoint for a first attempt. The choice is repeated from time to time. */
  #first(candidates: Endpoint[]): Endpoint {
    const now = performance.now();
    if (!this.#preferred || !candidates.includes(this.#preferred) || now >= this.#rebalanceAt) {
      this.#preferred = this.#choose(candidates);
      this.#rebalanceAt = now + this.#rebalanceIntervalMs;
    }
    if (now >= this.#measureAt) void this.#measure(candidates);
    return this.#preferred;
  }

  #choose(candidates: Endpoint[]): Endpoint {
    const near = nearest(candidates, this.#distances);
    return near[Math.floor(Math.random() * near.length)] as Endpoint;
  }

  /** Renews the distances, and leaves the preferred endpoint if it turns out to be far. */
  async #measure(endpoints: Endpoint[]): Promise<void> {
    this.#measureAt = Infinity;
    this.#distances = await measureDistances(endpoints, async ({ url }, path, timeoutMs) => {
      if (this.#isClosed) return false;
      const request = { ...HEALTH_REQUEST, path };
      const response = await this.#send(url, request, timeoutMs).catch(() => undefined);
      return response?.status === 200;
    });
    this.#measureAt = performance.now() + this.#rebalanceIntervalMs;

    const candidates = this.#candidates();
    const isNear = nearest(candidates, this.#distances).some((each) => each === this.#preferred);
    if (!isNear) this.#preferred = this.#choose(candidates);
  }

  /** Returns the candidates in turn, starting after `url`. */
  #after(url: URL, candidates: Endpoint[]): Endpoint[] {
    const start = this.#all.findIndex((endpoint) => endpoint.url === url) + 1;
    const inTurn = [...this.#all.slice(start), ...this.#all.slice(0, start)];
    return inTurn.filter((endpoint) => candidates.includes(endpoint));
  }

  /**
   * Moves on to the nearest other endpoint, unless another call has already moved on. Forgetting the
   * distance keeps the client from alternating between the nodes of a failed zone.
   */
  #leave(endpoint: Endpoint): void {
    this.#distances.delete(endpoint);
    if (this.#preferred !== endpoint) return;
    const following = this.#after(endpoint.url, this.#candidates());
    this.#preferred = nearest(following, this.#distances)[0];
  }

  #noteFailure(endpoint: Endpoint, sentAt: number, error: unknown, attempts: Attempts): void {
    if (this.#isClosed) return;
    if (!(error instanceof TransportError)) {
      // Something responded. An open breaker would turn a rejected certificate into an outage.
      endpoint.breaker.close();
    } else if (error.wasSent && attempts.waitMs !== undefined) {
      // Proxies cut long requests to healthy nodes too, so only probes can tell.
      endpoint.breaker.startProbing();
    } else if (!error.failsClosed && !attempts.hasTried(endpoint.url)) {
      this.#lastFailure = error;
      endpoint.breaker.recordFailure(sentAt);
    }

    // If only this key's slot is unavailable, the endpoint is healthy, so stay with it.
    const isAboutKey =
      error instanceof UnavailableError && error.failsClosed && !(error instanceof TransportError);
    const isEndpointAtFault = (isRetryable(error) && !isAboutKey) || error instanceof ProtocolError;
    if (isEndpointAtFault) this.#leave(endpoint);
  }

  async #probe(url: URL, timeoutMs: number): Promise<Health> {
    try {
      await this.#send(url, HEALTH_REQUEST, timeoutMs);
      return "up";
    } catch (error) {
      if (!(error instanceof TransportError)) return "up";
      if (error.failsClosed) return "unknown";
      this.#lastFailure = error;
      return "down";
    }
  }

  /** Like `#send`, but first waits for one of the endpoint's connections. */
  async #sendInTurn(
    { url, connections }: Endpoint,
    request: HttpRequest,
    timeoutMs: number,
    { isUrgent, signal }: Operation<unknown>,
    attempts: Attempts,
  ) {
    let remainingMs = timeoutMs;
    if (!connections.tryAcquire()) {
      const queuedAt = performance.now();
      const isServing = await connections.acquire(timeoutMs, isUrgent, signal);
      const queuedMs = performance.now() - queuedAt;
      // A request that left the queue with little time would make a healthy node seem to be down.
      if (isServing) attempts.extendDeadline(queuedMs);
      else remainingMs -= queuedMs;
    }
    let wasServed = false;
    try {
      if (remainingMs <= 0) throw timeoutError(timeoutMs, false);
      const response = await this.#send(url, request, remainingMs, signal);
      wasServed = response.status < 500;
      return response;
    } finally {
      connections.release(wasServed);
    }
  }

  /** Like `#send`, but times out as soon as the endpoint is down. */
  async #sendWaiter(
    { url, breaker }: Endpoint,
    request: HttpRequest,
    timeoutMs: number,
    signal?: AbortSignal,
  ) {
    const attempt = new AbortController();
    const hangUp = () => attempt.abort();
    const stopWatching = breaker.watch(hangUp);
    signal?.addEventListener("abort", hangUp);
    try {
      return await this.#send(url, request, timeoutMs, attempt.signal);
    } catch (error) {
      if (!(attempt.signal.aborted && error instanceof TransportError)) throw error;
      const details = { code: "deadline-exceeded", wasSent: error.wasSent };
      throw new TransportError("no response to probes", details);
    } finally {
      stopWatching();
      signal?.removeEventListener("abort", hangUp);
    }
  }

  async #send(url: URL, request: HttpRequest, timeoutMs: number, signal?: AbortSignal) {
    const path = url.pathname.replace(/\/$/, "") + request.path;
    const headers = { ...this.#headers, ...request.headers };
    // Spreading an object into one with more fields is slow in V8.
    const { method, body, waitMs, isProbe, atMostOnce, connectsEarly } = request;
    const complete = { method, path, headers, body, waitMs, isProbe, atMostOnce, connectsEarly };
    const response = await this.#transport.send(url, complete, timeoutMs, signal);
    rejectProxyFailure(response);
    return response;
  }
}

/** Tells the node to respond before an attempt of `timeoutMs` ends, after any wait. */
function nextRequest(
  operation: Operation<unknown>,
  timeoutMs: number,
  attempts: Attempts,
): HttpRequest {
  const request = operation.request();
  const { waitMs, waitedMs } = attempts;
  const { method, headers, body } = request;
  const nodeTimeoutMs = Math.min(Math.ceil(timeoutMs * NODE_TIME_SHARE), MAX_NODE_TIMEOUT_MS);
  const separator = request.path.includes("?") ? "&" : "?";
  const wait = waitMs === undefined ? "" : `&wait_ms=${waitMs}`;
  const waited = waitedMs === 0 ? "" : `&waited_ms=${waitedMs}`;
  const path = `${request.path}${separator}timeout_ms=${nodeTimeoutMs}${wait}${waited}`;
  return { method, path, headers, body, waitMs, atMostOnce: operation.atMostOnce };
}
