/** One limit to apply to a request. */
export interface Check {
  policy: string;
  /** 1 to 256 bytes of UTF-8. */
  key: string;
  /** The permits to count. Defaults to 1. */
  cost?: number;
  /** Inline limits such as `"100/min"`. The cluster must set `allow_inline_limits`. */
  limit?: string | readonly string[];
}

/**
 * What made a decision:
 *
 * - `owner`, `forwarded`: the node that counts the key.
 * - `cached`: a recent denial of the same request, or a wait that ended in this client's queue.
 * - `degraded`: a fallback during an outage, either `onUnavailable` or the policy's `on_failure`.
 * - `unlimited`, `blocked`: the policy, an override or a pause, without counting.
 */
export type Source = "owner" | "forwarded" | "cached" | "degraded" | "unlimited" | "blocked";

/**
 * What has denied a check:
 *
 * - `limit`: the cost did not fit into `limit`, such as `"100/min"`.
 * - `admin_block`, `policy_block`: an admin, or the policy file, has blocked the key.
 * - `block_for`: the key has exceeded a limit earlier, and its policy blocks it for a while.
 * - `pause`: the key is paused.
 *
 * A newer node may send another type. Treat that like a block.
 */
export type DenialCause =
  | { readonly type: "limit"; readonly limit: string }
  | {
      readonly type: "admin_block" | "policy_block" | "block_for" | "pause";
      readonly limit?: never;
    };

/** The outcome of one check. The numbers describe the limit that decided. */
export interface Decision {
  readonly policy: string;
  readonly allowed: boolean;
  readonly limit: number;
  /** For a token bucket, the time to refill it. For a concurrency limit, 0. */
  readonly windowMs: number;
  readonly remaining: number;
  /** The time until more permits are available, or 0 if none are used. */
  readonly replenishAfterMs: number;
  /** The time until the whole limit is available again. */
  readonly resetAfterMs: number;
  /** The time until a retry can succeed, or 0 if the check was allowed. */
  readonly retryAfterMs: number;
  readonly source: Source;
  /** Whether a shadow limit, or a policy in shadow mode, would have denied this allowed check. */
  readonly shadowDenied: boolean;
  /** What has denied the check, or would have. Absent for other grants, and if it is degraded. */
  readonly cause?: DenialCause;
  /** All limits of the key if it has several, and otherwise empty. */
  readonly limits: readonly NamedLimit[];
}

export interface NamedLimit {
  /** The limit's name in the `RateLimit` headers. */
  readonly name: string;
  readonly limit: number;
  readonly windowMs: number;
}

/** The outcome of checks that were counted all or not at all. */
export interface AtomicDecision {
  readonly allowed: boolean;
  readonly retryAfterMs: number;
  /** One for each check, in order. */
  readonly decisions: readonly Decision[];
}

/** The state of a key after a charge. The numbers describe its tightest limit. */
export interface Charge {
  readonly policy: string;
  /** False if the cost did not fit, or the key is blocked. That is not an error. */
  readonly withinLimit: boolean;
  readonly limit: number;
  readonly windowMs: number;
  readonly remaining: number;
  /** The time until the whole limit is available again. */
  readonly resetAfterMs: number;
}

export type LimitType = "sliding_window" | "token_bucket" | "calendar_quota" | "concurrency";

/** How much of one limit a key has used. */
export interface Usage {
  readonly type: LimitType;
  readonly limit: number;
  readonly windowMs: number;
  readonly used: number;
  readonly remaining: number;
  readonly resetAfterMs: number;
  /** When a calendar quota's current period ends, even if nothing is used. Other types lack it. */
  readonly resetsAt?: Date;
}

/** What denies all checks of a key: an admin, the policy file, `block_for` or a pause. */
export interface Block {
  /** The time until the key is no longer blocked. Absent if the block does not expire. */
  readonly expiresInMs?: number;
  /** Whether only `block_for` or a pause blocks the key. */
  readonly automatic: boolean;
}

/** A key's usage of its limits, and its block. */
export interface UsageReport {
  /** The key's tier, if it is in one. */
  readonly tier?: string;
  /** One for each limit, even beneath a block. Empty if the limits are unlimited or blocked. */
  readonly limits: readonly Usage[];
  /** If present, the key's checks are denied, however many permits remain. */
  readonly block?: Block;
}

/** One key of `Client.listUsage`. */
export interface KeyUsage extends UsageReport {
  readonly policy: string;
  readonly key: string;
  /** The highest used/limit among the key's limits of the requested type. It can exceed 1. */
  readonly share: number;
}

/** A key's layers from the top down. Each setting comes from the topmost layer that has it. */
export type OverrideLayer = "block" | "temporary" | "permanent";

/**
 * Settings for one key, which take precedence over the policy file. It needs at least one of
 * `limits` (or a `tier` in their place), `resetDay` and `timezone`.
 */
export type Override<Tier = string> = (
  | { limits?: string | readonly string[]; tier?: never }
  | { tier: Tier; limits?: never }
) & {
  /** The time until the override is lifted. By default it stays until it is deleted. */
  expiresInMs?: number;
  /** The day, 1 to 31, on which the key's `calendar-month` quotas reset. */
  resetDay?: number;
  /** The IANA time zone of the key's calendar quotas, such as `Asia/Tokyo`. */
  timezone?: string;
  /**
   * Why the key is blocked, for admins; callers never see it. It needs `limits: "blocked"`, and has
   * up to 200 bytes of UTF-8 without control characters.
   */
  note?: string;
};

/** One stored layer. Its `expiresInMs` is the time that was left when it was read. */
export type OverrideEntry = Override & {
  policy: string;
  key: string;
  layer: OverrideLayer;
  limits?: readonly string[];
  /** Whether this is a block that the policy's `block_for` or a pause has set. */
  automatic: boolean;
};

/** A field that `setOverride` can clear. */
export type OverrideField = "limits" | "tier" | "resetDay" | "timezone";

/**
 * A change to one layer of a key, which keeps the fields that it does not name. `tier: null` clears
 * the tier, which downgrades the key to the limits that it would have without one.
 */
export type OverridePatch = Override<string | null> & {
  /** The fields to remove, which then come from the layers beneath. */
  clear?: readonly OverrideField[];
  /** Allows a key that looks like a range or a prefix, such as `trial-*`. It is still one key. */
  literal?: boolean;
};

/** What `setOverride` has done. */
export interface OverrideChange {
  /** What the layer holds now, unless its last field was cleared. */
  readonly override: OverrideEntry | undefined;
  /** The higher layers that hide all or part of the change until they expire or are lifted. */
  readonly hiddenBy: readonly OverrideEntry[];
}

export interface CallOptions {
  /**
   * Cancels the call, which then rejects with the signal's reason. A request that was already sent
   * may still be counted. `onUnavailable` does not apply to a cancelled call, even if the signal is
   * an `AbortSignal.timeout()`; only the client's `timeoutMs` leads to that fallback.
   */
  signal?: AbortSignal;
}
