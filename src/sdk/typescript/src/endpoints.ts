import {
  outageError,
  ProtocolError,
  RateLimiterError,
  UnauthorizedError,
  UnavailableError,
} from "./errors.js";
import { sleep } from "./timers.js";
import type { HttpRequest, HttpResponse, Transport } from "./transport.js";

/** The mean pause after every endpoint has failed once. */
const BACKOFF_MS = 50;
/** The part of an attempt's time that the node may use. The rest is for its response to arrive. */
const NODE_TIME_SHARE = 0.9;
/** The largest `timeout_ms` that a node accepts. */
const MAX_NODE_TIMEOUT_MS = 60_000;

export interface Operation<T> {
  /** Builds the request for the next attempt. */
  request(): HttpRequest;
  /** Interprets a response. Throwing an `UnavailableError` leads to another attempt. */
  decode(response: HttpResponse): T;
  /** Called with the error of each attempt that failed because of an outage. */
  onOutage?(error: UnavailableError): void;
  /** Forbids resending a request that may have been executed. */
  atMostOnce?: boolean;
  signal?: AbortSignal;
}

/** Sends requests to one node, and moves on to the next when it fails. */
export class Endpoints {
  readonly #urls: URL[];
  readonly #transport: Transport;
  readonly #headers: Record<string, string>;
  #preferred: number;
  #isClosed = false;

  constructor(endpoints: readonly string[], transport: Transport, token?: string) {
    if (!Array.isArray(endpoints) || endpoints.length === 0) {
      throw new TypeError('endpoints must be a list of URLs, such as ["http://127.0.0.1:7480"]');
    }
    this.#urls = endpoints.map((endpoint) => {
      if (!/^https?:\/\//.test(endpoint)) {
        throw new TypeError(`endpoint "${endpoint}" must start with http:// or https://`);
      }
      return new URL(endpoint);
    });
    this.#transport = transport;
    this.#headers = { "content-type": "application/json" };
    // A token that was read from a file usually ends with a newline.
    if (token) this.#headers.authorization = `Bearer ${token.trim()}`;
    this.#preferred = Math.floor(Math.random() * endpoints.length);
  }

  /** Tries `operation` until `deadline`, a `performance.now()` time, or until all nodes refuse. */
  async run<T>(operation: Operation<T>, deadline: number): Promise<T> {
    const { signal, atMostOnce } = operation;
    const count = this.#urls.length;
    let index = this.#preferred;
    let refusals = 0;
    let mayHaveCounted = false;
    let failure: { url: URL; error: RateLimiterError } | undefined;

    for (let attempt = 1; ; attempt++) {
      signal?.throwIfAborted();
      if (this.#isClosed) {
        throw new RateLimiterError("the client is closed", { code: "closed", mayHaveCounted });
      }
      const remainingMs = deadline - performance.now();
      if (remainingMs <= 0) break;

      // Keeping half of the time for the untried nodes lets the call survive one that hangs.
      const timeoutMs = attempt < count && !atMostOnce ? remainingMs / 2 : remainingMs;
      const url = this.#urls[index] as URL;
      const request = operation.request();
      try {
        return operation.decode(await this.#send(url, request, timeoutMs, signal));
      } catch (error) {
        signal?.throwIfAborted();
        if (error instanceof ProtocolError) this.#moveOn(index);
        // After a TLS failure, another node's certificate may be in order.
        const tlsFailed = error instanceof UnauthorizedError && error.code === "tls-failed";
        if (error instanceof UnavailableError) operation.onOutage?.(error);
        else if (!tlsFailed) throw error;

        index = this.#moveOn(index);
        failure = { url, error };
        mayHaveCounted ||= error.mayHaveCounted && request.method !== "GET";
        refusals = tlsFailed || error.code === "unreachable" ? refusals + 1 : 0;
      }

      const allRefused = refusals === count;
      const mustNotResend = atMostOnce && mayHaveCounted;
      if (allRefused || mustNotResend) break;

      // Pause after each round of the endpoints.
      if (attempt % count === 0) {
        const pauseMs = BACKOFF_MS * (0.5 + Math.random());
        if (performance.now() + pauseMs >= deadline) break;
        await sleep(pauseMs, signal);
      }
    }

    // Report the last failure, and whether any of the attempts may have counted.
    if (failure?.error instanceof UnauthorizedError) {
      const { message, code, cause } = failure.error;
      throw new UnauthorizedError(message, { code, cause, mayHaveCounted });
    }
    const reason = failure ? `${failure.url.origin}: ${failure.error.message}` : "timed out";
    const details = { code: failure?.error.code ?? "deadline-exceeded", cause: failure?.error };
    throw outageError(reason, { ...details, mayHaveCounted });
  }

  close(): void {
    this.#isClosed = true;
    this.#transport.close();
  }

  /** Returns the endpoint after `failed`, and prefers it unless another call has moved on. */
  #moveOn(failed: number): number {
    const next = (failed + 1) % this.#urls.length;
    if (this.#preferred === failed) this.#preferred = next;
    return next;
  }

  #send(url: URL, request: HttpRequest, timeoutMs: number, signal?: AbortSignal) {
    const { method, body } = request;
    const nodeTimeoutMs = Math.min(Math.ceil(timeoutMs * NODE_TIME_SHARE), MAX_NODE_TIMEOUT_MS);
    const prefix = url.pathname.replace(/\/$/, "");
    const separator = request.path.includes("?") ? "&" : "?";
    const path = `${prefix}${request.path}${separator}timeout_ms=${nodeTimeoutMs}`;
    const headers = { ...this.#headers, ...request.headers };
    return this.#transport.send(url, { method, path, headers, body }, timeoutMs, signal);
  }
}
