import type { DenialCause } from "./types.js";

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

/** Tells a caller why it was denied: `Rate limit exceeded: 100/min. Retry in 30 seconds.` */
export function denialMessage(cause: DenialCause | undefined, retryAfterMs: number): string {
  return `${describeCause(cause)}. Retry in ${describeWait(retryAfterMs)}.`;
}

function describeCause(cause: DenialCause | undefined): string {
  switch (cause?.type) {
    case undefined:
      return "Rate limit exceeded";
    case "limit":
      return `Rate limit exceeded: ${cause.limit}`;
    case "pause":
      return "Access is paused";
    default:
      return "Access is blocked";
  }
}

function describeWait(ms: number): string {
  if (ms < 2 * MINUTE) return quantity(ms / SECOND, "second");
  if (ms < 2 * HOUR) return quantity(ms / MINUTE, "minute");
  if (ms < 2 * DAY) return quantity(ms / HOUR, "hour");
  return quantity(ms / DAY, "day");
}

/** Rounds up, so that a caller who waits this long is not early. */
function quantity(amount: number, unit: string): string {
  const whole = Math.max(1, Math.ceil(amount));
  return whole === 1 ? `1 ${unit}` : `${whole} ${unit}s`;
}
