import { IS_REQUEST_SCOPED } from "#runtime";
import { closedError, UnavailableError } from "./errors.js";
import { abortable, timeoutWithGrace } from "./timers.js";
import { MAX_CONNECTIONS, timeoutError } from "./transport.js";

type QueuedRequest = PromiseWithResolvers<void>;

/** Bounds the requests in flight to one endpoint, and thus its connections. The others queue. */
export class ConnectionLimit {
  readonly #urgent = new Set<QueuedRequest>();
  readonly #ordinary = new Set<QueuedRequest>();
  #inFlight = 0;
  /** How many requests the endpoint has served. While this grows, it is busy rather than down. */
  #served = 0;

  tryAcquire(): boolean {
    // In a Worker, a call must not wait for another request's.
    if (this.#inFlight >= MAX_CONNECTIONS && !IS_REQUEST_SCOPED) return false;
    this.#inFlight++;
    return true;
  }

  /**
   * Waits for a connection, and returns whether the endpoint has served others meanwhile. An urgent
   * request goes first, and waits for as long as the endpoint does so.
   */
  async acquire(timeoutMs: number, isUrgent = false, signal?: AbortSignal): Promise<boolean> {
    const queue = isUrgent ? this.#urgent : this.#ordinary;
    const servedAtStart = this.#served;
    const request = Promise.withResolvers<void>();
    queue.add(request);

    let servedBefore = servedAtStart;
    const expire = () => {
      if (this.#served === servedBefore) return request.reject(timeoutError(timeoutMs, false));
      if (!isUrgent) return request.reject(overloadError());
      servedBefore = this.#served;
      cancelTimeout = timeoutWithGrace(timeoutMs, expire);
    };
    let cancelTimeout = timeoutWithGrace(timeoutMs, expire);
    try {
      await abortable(request.promise, signal);
      return this.#served > servedAtStart;
    } catch (error) {
      const hasConnection = !queue.delete(request);
      if (hasConnection) this.release(false);
      throw error;
    } finally {
      cancelTimeout();
    }
  }

  release(wasServed: boolean): void {
    if (wasServed) this.#served++;
    const queue = this.#urgent.size > 0 ? this.#urgent : this.#ordinary;
    const [next] = queue;
    if (next) {
      queue.delete(next);
      next.resolve();
    } else {
      this.#inFlight--;
    }
  }

  close(): void {
    for (const request of [...this.#urgent, ...this.#ordinary]) request.reject(closedError(false));
  }
}

/** End users can cause this with a flood, so it must not fail open. */
function overloadError(): UnavailableError {
  const message = `all ${MAX_CONNECTIONS} connections stayed busy; make fewer calls at once, or raise timeoutMs`;
  return new UnavailableError(message, { code: "client-overloaded", failsClosed: true });
}
