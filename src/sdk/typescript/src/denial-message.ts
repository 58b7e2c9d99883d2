import type { Decision, DenialCause } from "./types.js";

/** Each with its length in seconds. */
const UNITS = [
  ["day", 86_400],
  ["hour", 3600],
  ["minute", 60],
] as const;

export const UNAVAILABLE = { status: 503, message: "Service Unavailable" } as const;

interface DenialAnswer<D> {
  status: 429 | 503;
  message: string;
  /** The denial that `message` describes, which is the one with the longest wait. */
  denial?: D;
}

/** Returns the response to a denied request. If all denials are degraded, it reports an outage. */
export function answerDenial<D extends Decision>(
  decisions: readonly D[],
  retryAfterMs: number,
): DenialAnswer<D> {
  const denials = decisions.filter(({ allowed }) => !allowed);
  const [denial] = denials
    .filter(({ source }) => source !== "degraded")
    .sort((a, b) => b.retryAfterMs - a.retryAfterMs);
  const isOutage = denials.length > 0 && !denial;
  if (isOutage) return UNAVAILABLE;

  const message = denials.some(({ permanentBlock }) => permanentBlock)
    ? "Access is blocked."
    : denialMessage(denial?.cause, denial?.retryAfterMs ?? retryAfterMs);
  return { status: 429, message, denial };
}

/** Tells a caller why it was denied: `Rate limit exceeded: 100/min. Retry in 30 seconds.` */
function denialMessage(cause: DenialCause | undefined, retryAfterMs: number): string {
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

/**
 * Rounds up to the largest unit of which there are two: 90 s stay 90 seconds, 130 s are 3 minutes.
 *
 * A sliding window can hold a permit for 1/120 longer than its length, and `1000/day` should not
 * say "25 hours". So a wait that is up to 1 % above the nearest whole number is "about 24 hours".
 */
function describeWait(ms: number): string {
  const seconds = Math.max(1, Math.ceil(ms / 1000));
  const [unit, length] = UNITS.find(([, length]) => seconds >= 2 * length) ?? ["second", 1];
  const excess = seconds % length;
  if (excess > 0 && excess <= Math.min(seconds / 100, length / 2)) {
    return `about ${Math.floor(seconds / length)} ${unit}s`;
  }
  const count = Math.ceil(seconds / length);
  return count === 1 ? `1 ${unit}` : `${count} ${unit}s`;
}
