import { readFileSync } from "node:fs";
import { setImmediate } from "node:timers";

export { createTransport } from "./node-transport.js";
export { environmentVariable, IS_REQUEST_SCOPED, waitUntil } from "./runtime.js";

// A copy, since an application's tests may install fake timers later, which would hold checks back.
const realSetImmediate = setImmediate;

/**
 * Calls `callback` once the event loop has handled all sockets that are ready. A microtask would run
 * after each of them, so the checks of a server's incoming requests would never meet.
 */
export function atEndOfTurn(callback: () => void): void {
  realSetImmediate(callback);
}

/**
 * The process's limit of open files, or infinity if it is unknown. Node raises it to the hard limit
 * at start-up, which is low only where somebody has lowered it, as in some Linux containers.
 */
export function maxOpenFiles(): number {
  try {
    const limits = readFileSync("/proc/self/limits", "utf8");
    return Number(/^Max open files +(\d+)/m.exec(limits)?.[1] ?? Infinity);
  } catch {
    return Infinity;
  }
}
