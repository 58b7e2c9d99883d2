import { env } from "cloudflare:workers";

export { waitUntil } from "cloudflare:workers";
export { createTransport } from "./fetch-transport.js";
export { atEndOfTurn, maxOpenFiles } from "./runtime.js";

export const IS_REQUEST_SCOPED = true;

export function environmentVariable(name: string): string | undefined {
  return env[name];
}
