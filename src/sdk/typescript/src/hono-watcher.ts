// Finds out when Hono is done with a request, so that its concurrency permits can be released. A
// handler returns its response before the body is produced, so this follows the body to its end.

import type { Context, Next } from "hono";
import { StreamingApi } from "hono/utils/stream";
import { waitUntil } from "#runtime";
import { DEFAULT_MAX_HOLD_MS } from "./reservation.js";
import { backgroundTimer, type Timer } from "./timers.js";

/**
 * How long to wait for a body's first read, and for its cancellation after a hang-up. Neither comes
 * if the body has been dropped, as by middleware that replaces the response.
 */
const DROPPED_BODY_MS = 10_000;

/** For each cancelled body of Hono's streaming helpers, when the helper's callback returns. */
const callbackReturns = new WeakMap<ReadableStream, Promise<void>>();
let areHelpersWatched = false;

/**
 * Runs the handler. Calls `onDone` once the response has been sent in full, the handler has failed,
 * or the caller has hung up and the handler has stopped.
 */
export async function runToCompletion(c: Context, next: Next, onDone: () => void): Promise<void> {
  let finish = () => {};
  const done = new Promise<void>((resolve) => {
    finish = resolve;
  });
  // A Worker would otherwise be stopped at a hang-up, before it can release anything.
  waitUntil(done.then(onDone));
  try {
    watchStreamingHelpers();
    await next();
    const { body } = c.res;
    if (body) c.res = new Response(watchBody(body, c.req.raw.signal, finish), c.res);
    else finish();
  } catch (error) {
    finish();
    throw error;
  }
}

/** Returns a stream with the content of `body`, which reads no further ahead than its own reader. */
function watchBody(body: ReadableStream, hangUp: AbortSignal, finish: () => void): ReadableStream {
  const reader = body.getReader();
  let isCancelled = false;
  let timer: Timer | undefined;

  function finishAfter(ms: number): void {
    clearTimeout(timer);
    timer = backgroundTimer(performance.now() + ms, finish);
  }

  function end(): void {
    clearTimeout(timer);
    hangUp.removeEventListener("abort", expectReader);
    finish();
  }

  function expectReader(): void {
    if (!isCancelled) finishAfter(DROPPED_BODY_MS);
  }

  async function pull(controller: ReadableStreamDefaultController): Promise<void> {
    if (!hangUp.aborted) clearTimeout(timer);
    try {
      const { done, value } = await reader.read();
      // Cancelling ends a read at once, although the producer may still be running.
      if (isCancelled) return;
      if (!done) return controller.enqueue(value);
      controller.close();
    } catch (error) {
      controller.error(error);
    }
    end();
  }

  async function cancel(reason: unknown): Promise<void> {
    isCancelled = true;
    finishAfter(DEFAULT_MAX_HOLD_MS);
    await reader.cancel(reason).catch(() => {});
    await callbackReturns.get(body);
    end();
  }

  expectReader();
  hangUp.addEventListener("abort", expectReader);
  return new ReadableStream({ pull, cancel }, { highWaterMark: 0 });
}

/**
 * The callback of `stream`, `streamText` or `streamSSE` keeps running when its body is cancelled,
 * and Hono hands out no promise for it. But each helper calls `close` when the callback has returned.
 */
function watchStreamingHelpers(): void {
  if (areHelpersWatched) return;
  areHelpersWatched = true;

  const { abort } = StreamingApi.prototype;
  StreamingApi.prototype.abort = function (this: StreamingApi) {
    if (!this.closed && !this.aborted) callbackReturns.set(this.responseReadable, closeOf(this));
    abort.call(this);
  };
}

function closeOf(stream: StreamingApi): Promise<void> {
  const { close } = stream;
  return new Promise((resolve) => {
    stream.close = () => {
      resolve();
      return close.call(stream);
    };
  });
}
