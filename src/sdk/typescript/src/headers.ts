import { isCounted } from "./denial-cache.js";
import type { AtomicDecision, Decision, HeaderStyle, NamedLimit } from "./types.js";

/** The largest integer allowed in a structured field (RFC 9651). */
const MAX_INTEGER = 999_999_999_999_999;
const STYLES: readonly HeaderStyle[] = ["ietf", "x-ratelimit", "both", "none"];

interface Quota extends NamedLimit {
  /** Set if this limit decided. */
  decision: Decision | undefined;
}

/**
 * Returns the headers with which to tell your caller about a decision. They are those of `style`,
 * and after a denial also `Retry-After`, in the same form as a node sends them. They leave out
 * decisions whose `source` is `"unlimited"` or `"degraded"`.
 *
 * @throws A `TypeError` if the style is unknown.
 */
export function rateLimitHeaders(
  result: Decision | AtomicDecision,
  style: HeaderStyle = "ietf",
): Record<string, string> {
  validateStyle('"style" of rateLimitHeaders', style);
  const decisions = "decisions" in result ? result.decisions : [result];
  const quotas = decisions.filter(hasQuota).flatMap(quotasOf);
  return {
    ...((style === "ietf" || style === "both") && ietfHeaders(quotas, decisions.some(isBlocked))),
    ...((style === "x-ratelimit" || style === "both") && xRateLimitHeaders(quotas)),
    ...(!result.allowed && { "Retry-After": String(seconds(result.retryAfterMs)) }),
  };
}

export function validateStyle(name: string, style: HeaderStyle): void {
  if (!STYLES.includes(style)) {
    throw new TypeError(`${name} must be one of ${STYLES.join(", ")}, but is ${style}`);
  }
}

function xRateLimitHeaders(quotas: Quota[]): Record<string, string> {
  const decision = quotas.toSorted(compareSlack)[0]?.decision;
  if (!decision) return {};
  return {
    "X-RateLimit-Limit": String(decision.limit),
    "X-RateLimit-Remaining": String(decision.remaining),
    "X-RateLimit-Reset": String(seconds(decision.resetAfterMs)),
  };
}

function ietfHeaders(quotas: Quota[], hasBlock: boolean): Record<string, string> {
  const tightest = new Map<string, Quota>();
  for (const quota of quotas) {
    const id = quota.name.toLowerCase();
    const other = tightest.get(id);
    if (other && compareSlack(other, quota) <= 0) continue;
    tightest.delete(id);
    tightest.set(id, quota);
  }
  const policies: string[] = [];
  const usages: string[] = [];
  for (const { name, limit, windowMs, decision } of tightest.values()) {
    const window = decision?.source === "blocked" ? "" : windowParameter(windowMs);
    policies.push(`"${name}";q=${Math.min(limit, MAX_INTEGER)}${window}`);
    // A blocked caller cannot use the permits that its other limits have left.
    if (decision && (isBlocked(decision) || !hasBlock)) {
      const time = seconds(decision.allowed ? decision.replenishAfterMs : decision.retryAfterMs);
      const remaining = Math.min(decision.remaining, MAX_INTEGER);
      // Clients of drafts before the twelfth read `r` and `t`.
      usages.push(`"${name}";r=${remaining};t=${time};a=${remaining};w=${time}`);
    }
  }
  const headers: Record<string, string> = {};
  if (policies.length > 0) headers["RateLimit-Policy"] = policies.join(", ");
  if (usages.length > 0) headers.RateLimit = usages.join(", ");
  return headers;
}

/** Whether a block or a pause has denied the check, as opposed to a limit. */
export function isBlocked({ allowed, cause }: Decision): boolean {
  return !allowed && cause !== undefined && cause.type !== "limit";
}

function hasQuota(decision: Decision): boolean {
  return isCounted(decision) || isBlocked(decision);
}

function windowParameter(windowMs: number): string {
  if (windowMs === 0) return ';qu="concurrent-requests"';
  return windowMs % 1000 === 0 ? `;w=${windowMs / 1000}` : "";
}

function quotasOf(decision: Decision): Quota[] {
  const { policy, limit, windowMs, limits } = decision;
  return (limits.length > 0 ? limits : [{ name: policy, limit, windowMs }]).map((named) => ({
    ...named,
    decision: named.limit === limit && named.windowMs === windowMs ? decision : undefined,
  }));
}

/** Sorts a block first, then the denial with the longest wait, then the fewest remaining permits. */
function compareSlack(a: Quota, b: Quota): number {
  const block = ({ decision }: Quota) => (decision && isBlocked(decision) ? 1 : 0);
  const wait = ({ decision }: Quota) =>
    !decision ? -2 : decision.allowed ? -1 : decision.retryAfterMs;
  const remaining = ({ decision }: Quota) => decision?.remaining ?? 0;
  return (
    block(b) - block(a) || wait(b) - wait(a) || remaining(a) - remaining(b) || a.limit - b.limit
  );
}

/** Rounds up, so that a client that waits this long is not early. */
function seconds(ms: number): number {
  return Math.ceil(ms / 1000);
}
