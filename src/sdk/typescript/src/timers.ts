/** Longer delays overflow `setTimeout`, which then fires at once. */
const MAX_DELAY_MS = 2 ** 31 - 1;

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

export type Timer = ReturnType<typeof setTimeout>;

/** Calls `callback` at a `performance.now()` time, without keeping the process alive until then. */
export function backgroundTimer(at: number, callback: () => void): Timer {
  const timer = setTimeout(callback, Math.max(0, at - performance.now()));
  timer.unref?.(); // Only some runtimes have this.
  return timer;
}
