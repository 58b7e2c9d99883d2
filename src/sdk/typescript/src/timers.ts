/** Longer delays overflow `setTimeout`, which then fires at once. */
export const MAX_DELAY_MS = 2 ** 31 - 1;
const MAX_GRACE_MS = 250;

/** Resolves after `ms`, or rejects with the signal's reason. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const abort = () => {
      clearTimeout(timer);
      reject(signal?.reason);
    };
    const wake = () => {
      signal?.removeEventListener("abort", abort);
      resolve();
    };
    const timer = setTimeout(wake, Math.min(ms, MAX_DELAY_MS));
    signal?.addEventListener("abort", abort, { once: true });
  });
}

/** Waits for `task`, or rejects with the signal's reason. The task continues in either case. */
export function abortable<T>(task: Promise<T>, signal?: AbortSignal): Promise<T> {
  if (!signal) return task;
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    if (signal.aborted) abort();
    else signal.addEventListener("abort", abort, { once: true });
    task.finally(() => signal.removeEventListener("abort", abort)).then(resolve, reject);
  });
}

export type Timer = ReturnType<typeof setTimeout>;

/** Calls `callback` at a `performance.now()` time, without keeping the process alive until then. */
export function backgroundTimer(at: number, callback: () => void): Timer {
  const timer = setTimeout(callback, Math.max(0, at - performance.now()));
  timer.unref?.(); // Only some runtimes have this.
  return timer;
}

/**
 * Calls `expire` after `timeoutMs`, and returns a function that prevents this.
 *
 * An event loop that was blocked runs its timers before it reads its sockets. So a timer that is
 * late leaves some more time to read a response that is already waiting.
 */
export function timeoutWithGrace(
  timeoutMs: number,
  expire: () => void,
  { keepsAlive = true } = {},
): () => void {
  const deadline = performance.now() + timeoutMs;
  let timer = setTimeout(() => {
    const latenessMs = Math.max(0, performance.now() - deadline);
    timer = setTimeout(expire, Math.min(latenessMs, MAX_GRACE_MS));
  }, timeoutMs);
  if (!keepsAlive) timer.unref?.();
  return () => clearTimeout(timer);
}
