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
