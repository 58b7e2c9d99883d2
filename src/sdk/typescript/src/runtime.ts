// What differs between JavaScript runtimes. `#runtime` resolves to this module, unless package.json
// names a more specific one.

export { createTransport } from "./fetch-transport.js";

export function environmentVariable(name: string): string | undefined {
  try {
    return process.env[name];
  } catch {
    // There is no `process`, or no permission to read its environment.
    return undefined;
  }
}

/**
 * Whether timers, I/O and promises belong to the incoming request that created them, and end with
 * it. Calls may then share plain data, but must never wait for each other.
 */
export const IS_REQUEST_SCOPED: boolean = globalThis.navigator?.userAgent === "Cloudflare-Workers";

/** The process's limit of open files, or infinity if it is unknown. */
export function maxOpenFiles(): number {
  return Infinity;
}

/** Calls `callback` after the code that is ready to run, without a timer's delay. */
export function atEndOfTurn(callback: () => void): void {
  void Promise.resolve().then(callback);
}

/** Lets `task` continue after the response to the incoming request has been sent. */
export function waitUntil(_task: Promise<unknown>): void {}
