import { atEndOfTurn, IS_REQUEST_SCOPED } from "#runtime";
import { Attempts } from "./attempts.js";
import type { Endpoints } from "./endpoints.js";
import { LastingOutageError, RateLimiterError, UnavailableError } from "./errors.js";
import type { HttpRequest, HttpResponse } from "./transport.js";

const MAX_BATCH_CHECKS = 1024;
/** In UTF-16 code units. Each takes at most three bytes, so the body stays below 1 MiB. */
const MAX_BATCH_LENGTH = 340_000;
/**
 * Twice what 2,000 checks a second need at a round trip of 8 ms. This counts calls rather than
 * requests, or a saturated client would keep nearly this many lone requests in flight beside one
 * batch, at several times the CPU.
 */
const MAX_CALLS_IN_FLIGHT = 32;
/**
 * Bounds a call's time in the queue, for each request in flight. With the six batches of a busy
 * client that is 1.5 ms.
 */
const QUEUE_TIME_PER_REQUEST_MS = 0.25;
/** Failed calls are retried together if their retry times differ by less than about this. */
const RETRY_TIME_STEP_MS = 100;

/** A call that may share a request with others of its kind. */
export interface Entry {
  /** The JSON that stands for the call in a batch. */
  readonly body: string;
  readonly checkCount: number;
  /** What is sent if there are no other calls. */
  readonly alone: HttpRequest;
}

/** A kind of call whose results have the type `T`. */
export interface BatchKind<T> {
  readonly path: string;
  readonly isUrgent: boolean;
  /** Returns one result for each of the entries that were sent, or throws if all have failed. */
  decode(response: HttpResponse, sent: Entry[], attempts: Attempts): (T | RateLimiterError)[];
}

interface Call<T> extends Entry {
  readonly signal: AbortSignal | undefined;
  /** The queue or batch that holds the call until it is complete. */
  batch: Set<Call<T>>;
  /** Aborts the request of the call's batch. */
  controller?: AbortController;
  resolve(result: T): void;
  reject(error: unknown): void;
}

/** Calls of a batch that failed in the same way. */
interface FailedCalls<T> {
  batch: Set<Call<T>>;
  error: UnavailableError;
}

/**
 * Sends the calls of one turn of the event loop together at its end, like ioredis's auto-pipelining.
 * Once `MAX_CALLS_IN_FLIGHT` are in flight, further calls stay queued until there is room or their
 * time in the queue is up, so no backlog can form. Where calls must not wait for each other, each is
 * sent alone.
 */
export class Batcher<T> {
  readonly #kind: BatchKind<T>;
  readonly #endpoints: Endpoints;
  readonly #timeoutMs: number;
  /** The longest that a call waits for room. */
  readonly #maxQueueMs: number;
  readonly #queue = new Set<Call<T>>();
  #queueTimer: ReturnType<typeof setTimeout> | undefined;
  #isFlushDue = false;
  #callsInFlight = 0;
  #requestsInFlight = 0;

  constructor(kind: BatchKind<T>, endpoints: Endpoints, timeoutMs: number) {
    this.#kind = kind;
    this.#endpoints = endpoints;
    this.#timeoutMs = timeoutMs;
    this.#maxQueueMs = timeoutMs / 20;
  }

  submit({ body, checkCount, alone }: Entry, signal?: AbortSignal): Promise<T> {
    return new Promise((resolve, reject) => {
      const leave = () => {
        call.batch.delete(call);
        signal?.removeEventListener("abort", abort);
      };
      const abort = () => {
        call.reject(signal?.reason);
        if (call.batch.size === 0) call.controller?.abort();
      };
      const call: Call<T> = {
        body,
        checkCount,
        alone,
        signal,
        batch: this.#queue,
        resolve(result) {
          leave();
          resolve(result);
        },
        reject(error) {
          leave();
          reject(error);
        },
      };

      signal?.addEventListener("abort", abort);
      this.#queue.add(call);
      if (IS_REQUEST_SCOPED) {
        this.#flush();
      } else if (this.#callsInFlight < MAX_CALLS_IN_FLIGHT) {
        this.#flushAtEndOfTurn();
      } else {
        const queueMs = Math.min(
          this.#requestsInFlight * QUEUE_TIME_PER_REQUEST_MS,
          this.#maxQueueMs,
        );
        this.#queueTimer ??= setTimeout(() => this.#flush(), queueMs);
      }
    });
  }

  #flushAtEndOfTurn(): void {
    if (this.#isFlushDue) return;
    this.#isFlushDue = true;
    atEndOfTurn(() => {
      this.#isFlushDue = false;
      this.#flush();
    });
  }

  #flush(): void {
    clearTimeout(this.#queueTimer);
    this.#queueTimer = undefined;
    while (this.#queue.size > 0) void this.#start(this.#takeBatch());
  }

  /** Takes at least one call, so that one with too many checks is sent alone and fails alone. */
  #takeBatch(): Set<Call<T>> {
    const batch = new Set<Call<T>>();
    let checks = 0;
    let length = 0;
    for (const call of this.#queue) {
      checks += Math.max(call.checkCount, 1);
      length += call.body.length + 1;
      const isFull = checks > MAX_BATCH_CHECKS || length > MAX_BATCH_LENGTH;
      if (batch.size > 0 && isFull) break;
      this.#queue.delete(call);
      batch.add(call);
      call.batch = batch;
    }
    return batch;
  }

  async #start(batch: Set<Call<T>>): Promise<void> {
    // The timeout starts only now. Otherwise an event loop that was blocked before the end of the turn
    // would look like an outage, and could grant calls that no node has seen.
    const attempts = new Attempts(performance.now() + this.#timeoutMs);
    const calls = batch.size;
    this.#callsInFlight += calls;
    this.#requestsInFlight++;

    // The first response makes room, so that calls which back off after it hold up no others.
    await new Promise<void>((resolve) => {
      void this.#send(batch, attempts, resolve).then(resolve);
    });

    this.#callsInFlight -= calls;
    this.#requestsInFlight--;
    if (this.#queue.size > 0 && this.#callsInFlight < MAX_CALLS_IN_FLIGHT) this.#flushAtEndOfTurn();
  }

  async #send(batch: Set<Call<T>>, attempts: Attempts, onResponse?: () => void): Promise<void> {
    const kind = this.#kind;
    let sent = [...batch];

    // The request is aborted once all of its calls are, so each of them must have a signal.
    const controller = sent.every((call) => call.signal) ? new AbortController() : undefined;
    for (const call of sent) call.controller = controller;
    const operation = {
      request() {
        // Completed calls have left the batch, so a retry sends only the others.
        sent = [...batch];
        return encodeCalls(sent, kind.path);
      },
      decode: (response: HttpResponse, url: URL) => {
        onResponse?.();
        // One key's failure must not decide whether, or when, another key is retried.
        for (const failed of completeCalls(sent, kind.decode(response, sent, attempts))) {
          for (const call of failed.batch) call.batch = failed.batch;
          const fork = attempts.fork();
          fork.record(url, failed.error);
          void this.#send(failed.batch, fork);
        }
      },
      isUrgent: kind.isUrgent,
      signal: controller?.signal,
    };

    try {
      await this.#endpoints.run(operation, attempts);
    } catch (error) {
      for (const call of batch) call.reject(error);
    }
  }
}

function encodeCalls(calls: Entry[], path: string): HttpRequest {
  if (calls.length === 1) return (calls[0] as Entry).alone;
  return { method: "POST", path, body: `{"requests":[${calls.map((call) => call.body).join()}]}` };
}

/** Completes the calls that have an outcome, and returns the others. */
function completeCalls<T>(
  calls: Call<T>[],
  results: (T | RateLimiterError)[],
): Iterable<FailedCalls<T>> {
  const groups = new Map<string, FailedCalls<T>>();
  for (const [index, result] of results.entries()) {
    const call = calls[index] as Call<T>;
    if (!(result instanceof RateLimiterError)) {
      call.resolve(result);
      continue;
    }
    const error = result;
    if (!(error instanceof UnavailableError)) {
      call.reject(error);
    } else if (call.batch.has(call)) {
      const retryStep = Math.ceil(error.retryAfterMs / RETRY_TIME_STEP_MS);
      const isLasting = error instanceof LastingOutageError;
      const kind = `${error.code} ${error.mayHaveCounted} ${retryStep} ${isLasting}`;
      const group = groups.get(kind) ?? { batch: new Set<Call<T>>(), error };
      if (error.retryAfterMs > group.error.retryAfterMs) group.error = error;
      group.batch.add(call);
      groups.set(kind, group);
    }
  }
  return groups.values();
}
