import type { KeyHash } from "./key-hash.js";

/** A request to take permits for one key under one policy. */
export interface Check {
  /**
   * The name of a policy in the policy file. If you pass `limit`, choose any name for the counts
   * instead.
   */
  policy: string;
  /** The thing that you limit, such as a user ID. It must have 1 to 256 bytes of UTF-8. */
  key: string;
  /** The number of permits to take. It must be a whole number, and may be 0. The default is 1. */
  cost?: number;
  /**
   * An inline limit such as `"100/min"`, or a list of up to four. An inline limit is sent with the
   * request, so no policy has to be defined for it. The policy file must have
   * `allow_inline_limits = true`.
   */
  limit?: string | readonly string[];
}

/**
 * Where a decision came from:
 *
 * - `"owner"`: The node that the client asked keeps the key's counts, and has decided.
 * - `"forwarded"`: That node has passed the check on to the node that keeps the key's counts.
 * - `"cached"`: The client has repeated a recent denial. This happens if it has a denial cache, or
 *   if a call's waiting time ran out while the call was still queued in the client.
 * - `"degraded"`: There is an outage, so the client's `onUnavailable` or the policy's `on_failure`
 *   has decided without the key's counts.
 * - `"unlimited"`: The key has no limit, and nothing was counted.
 * - `"blocked"`: The key is blocked or paused, and nothing was counted.
 */
export type Source = "owner" | "forwarded" | "cached" | "degraded" | "unlimited" | "blocked";

/**
 * The reason for a denial. A newer node may send a `type` that is not listed here, which you should
 * treat like a block.
 */
export type DenialCause =
  | {
      /** The cost did not fit into one of the key's limits. */
      readonly type: "limit";
      /** That limit, such as `"100/min"`. */
      readonly limit: string;
      /**
       * Set if the check would fit without the estimates of the key's open reservations. They can
       * be settled for less at any moment, so the retry time is then only a short hint.
       */
      readonly reserved?: true;
      /** Set if the check would fit without the share that the policy's `tolerance` gives up. */
      readonly tolerance?: true;
    }
  | {
      /**
       * All of the key's checks are denied, for one of these reasons:
       *
       * - `"admin_block"`: An admin has blocked the key.
       * - `"policy_block"`: The policy file blocks the key or its tier.
       * - `"block_for"`: The key has exceeded a limit earlier, and the policy's setting `block_for`
       *   blocks it for a while.
       * - `"pause"`: A client has paused the key with {@link Client.pause}.
       */
      readonly type: "admin_block" | "policy_block" | "block_for" | "pause";
      /** A block names no limit. */
      readonly limit?: never;
    };

/**
 * The answer to one check.
 *
 * If the key has several limits, the numbers describe one of them. After a denial, that is the
 * limit with the longest wait. Otherwise it is the limit with the fewest permits left, not counting
 * concurrency limits.
 */
export interface Decision {
  /** The policy that the check named. */
  readonly policy: string;
  /** Whether the request may go ahead. */
  readonly allowed: boolean;
  /** The number of permits that the limit allows. For a token bucket, this is the burst. */
  readonly limit: number;
  /**
   * The length of the limit's window or calendar period, in milliseconds. For a token bucket, it is
   * the time that an empty bucket takes to refill. For a concurrency limit, it is 0.
   */
  readonly windowMs: number;
  /** The number of permits that are left after this check. */
  readonly remaining: number;
  /** The milliseconds until more permits become available, or 0 if none are in use. */
  readonly replenishAfterMs: number;
  /** The milliseconds until all of the limit's permits are available again. */
  readonly resetAfterMs: number;
  /** The milliseconds until the same check can be allowed, or 0 if it was allowed. */
  readonly retryAfterMs: number;
  /** Where the decision came from. */
  readonly source: Source;
  /**
   * Whether the check was allowed, but a limit on trial would have denied it. A limit is on trial
   * if it ends with the word `shadow`, or if its policy has `shadow = true`.
   */
  readonly shadowDenied: boolean;
  /**
   * Set if the key has a block that does not expire. `retryAfterMs` then only says when to ask
   * again, in case the block has been lifted.
   */
  readonly permanentBlock?: true;
  /**
   * Why the check was denied. If `shadowDenied` is true, this says why it would have been denied.
   * Other allowed decisions have no cause, and neither do degraded decisions.
   */
  readonly cause?: DenialCause;
  /** All of the key's limits if it has several. Otherwise the list is empty. */
  readonly limits: readonly NamedLimit[];
}

/** One of the limits of a key that has several. */
export interface NamedLimit {
  /** The limit's name in the `RateLimit` headers, such as `api:100/min`. */
  readonly name: string;
  /** The number of permits that the limit allows. For a token bucket, this is the burst. */
  readonly limit: number;
  /** The length of the window in milliseconds, as in {@link Decision.windowMs}. */
  readonly windowMs: number;
}

/** The answer to several checks that were sent together. Either all were counted, or none was. */
export interface AtomicDecision {
  /** Whether all of the checks were allowed. */
  readonly allowed: boolean;
  /** The milliseconds until the same checks can be allowed, or 0 if they were allowed. */
  readonly retryAfterMs: number;
  /** One decision for each check, in the order of the checks. */
  readonly decisions: readonly Decision[];
}

/** The answer to {@link Client.admit}. */
export interface Admission extends AtomicDecision {
  /**
   * Gives the request's concurrency permits back, and is absent if it holds none. It never rejects,
   * and calling it again does nothing.
   */
  readonly release?: () => Promise<void>;
  /**
   * Gives back the request's costs and its concurrency permits, in place of `release`. It is absent
   * unless the call was `refundable` and has counted something. It logs a failure, and never rejects.
   */
  readonly refund?: () => Promise<void>;
}

/** The options of {@link Client.admit}. */
export interface AdmitOptions {
  /**
   * Whether the request can be refunded. The default is false. A refundable request is a
   * reservation, so it takes a second round trip when it ends.
   */
  refundable?: boolean;
}

/**
 * Which rate limit headers a response gets, as in a node's setting `headers`:
 *
 * - `"ietf"` is `RateLimit` and `RateLimit-Policy`.
 * - `"x-ratelimit"` is `X-RateLimit-Limit`, `X-RateLimit-Remaining` and `X-RateLimit-Reset`. They
 *   describe the request's tightest limit, and the reset is in seconds from now.
 * - `"both"` is both sets, and `"none"` is neither.
 *
 * A denial has `Retry-After` in any case.
 */
export type HeaderStyle = "ietf" | "x-ratelimit" | "both" | "none";

/**
 * The state of a key after {@link Client.charge}. If the key has several limits, the numbers
 * describe the tightest one.
 */
export interface Charge {
  /** The policy that the charge named. */
  readonly policy: string;
  /**
   * Whether the cost fitted into the key's limits. This is also false if the key is blocked. A cost
   * that did not fit is counted all the same.
   */
  readonly withinLimit: boolean;
  /** The number of permits that the limit allows. For a token bucket, this is the burst. */
  readonly limit: number;
  /** The length of the window in milliseconds, as in {@link Decision.windowMs}. */
  readonly windowMs: number;
  /** The number of permits that are left after the charge. */
  readonly remaining: number;
  /** The milliseconds until all of the limit's permits are available again. */
  readonly resetAfterMs: number;
}

/**
 * The four types of limit. In the order below, examples of them are `100/min`, `10/s burst 50`,
 * `10000/calendar-month` and `8 concurrent`.
 */
export type LimitType = "sliding_window" | "token_bucket" | "calendar_quota" | "concurrency";

/** How much of one limit a key has used. */
export interface Usage {
  /** The limit in the syntax of the policy file, such as `"1000/calendar-month"`. */
  readonly definition: string;
  /** The type of the limit. */
  readonly type: LimitType;
  /** The number of permits that the limit allows. For a token bucket, this is the burst. */
  readonly limit: number;
  /** The length of the window in milliseconds, as in {@link Decision.windowMs}. */
  readonly windowMs: number;
  /** The number of permits that currently count towards the limit. */
  readonly used: number;
  /** The number of permits that are left. */
  readonly remaining: number;
  /** The milliseconds until all of the limit's permits are available again. */
  readonly resetAfterMs: number;
  /**
   * When the current period of a calendar quota ends, even if nothing has been used. The other
   * types of limit do not have this field.
   */
  readonly resetsAt?: Date;
}

/**
 * A state in which all checks of a key are denied. It can come from an admin, from the policy file,
 * from the policy's setting `block_for`, or from a pause.
 */
export interface Block {
  /** The milliseconds until the block ends. It is absent if the block does not expire. */
  readonly expiresInMs?: number;
  /** Whether the key is blocked only by `block_for` or by a pause. */
  readonly automatic: boolean;
}

/** What {@link Client.usage} reports about a key. */
export interface UsageReport {
  /** The name of the key's tier, such as `pro`. It is absent if the key is not in a tier. */
  readonly tier?: string;
  /**
   * The usage of each of the key's limits, even while the key has a block. The list is empty if the
   * key's limits are set to `unlimited` or `blocked`.
   */
  readonly limits: readonly Usage[];
  /**
   * This is present while the key is blocked or paused. The key's checks are then denied, however many
   * permits remain.
   */
  readonly block?: Block;
}

/** One of the keys that {@link Client.listUsage} yields. */
export interface KeyUsage extends UsageReport {
  /** The policy under which the key is counted. */
  readonly policy: string;
  /** The key, or its hash if it is secret. To name the key in a call, pass the whole entry. */
  readonly key: string;
  /**
   * The fraction of a limit that the key has used, where 0.8 means 80%. It can exceed 1. If the key
   * has several limits, this is the highest fraction among those of the requested `type`.
   */
  readonly share: number;
}

/**
 * The kind of an override. A key can have one override of each kind at the same time, and they are
 * stacked like layers:
 *
 * - `"block"` is on top, and denies all of the key's checks.
 * - `"temporary"` is an override that expires, such as a trial.
 * - `"permanent"` is at the bottom, and stays until you delete it.
 *
 * Each setting comes from the topmost override that has it, or else from the policy file.
 */
export type OverrideLayer = "block" | "temporary" | "permanent";

/**
 * Settings for one key that replace what its policy says. An override needs at least one of
 * `limits`, `tier`, `resetDay` and `timezone`. It cannot have both `limits` and `tier`.
 */
export type Override<Tier = string> = (
  | {
      /**
       * The key's own limits. Pass one limit such as `"600/min"`, a list of up to four,
       * `"unlimited"` or `"blocked"`.
       */
      limits?: string | readonly string[];
      /** An override with `limits` has no tier. */
      tier?: never;
    }
  | {
      /** The name of one of the policy's tiers, whose limits the key gets. */
      tier: Tier;
      /** An override with a `tier` has no limits of its own. */
      limits?: never;
    }
) & {
  /** The milliseconds until the override expires. By default, it stays until you delete it. */
  expiresInMs?: number;
  /**
   * The day of the month, from 1 to 31, on which the key's `calendar-month` quotas reset. In a
   * shorter month, they reset on the last day.
   */
  resetDay?: number;
  /** The IANA time zone of the key's calendar quotas, such as `Asia/Tokyo`. */
  timezone?: string;
  /**
   * Tells other admins why the key is blocked. Only a block can have a note, of up to 200 bytes of
   * UTF-8 without control characters. The note never appears in a decision, in the key's usage or
   * in a 429.
   */
  note?: string;
};

/**
 * An override as the nodes have stored it. Its `expiresInMs` is the time that was left when it was
 * read.
 */
export type OverrideEntry = Override & {
  /** The policy to which the override applies. */
  policy: string;
  /** The key, or its hash if it is secret. To name the key in a call, pass the whole entry. */
  key: string;
  /** Whether the override is a block, is temporary or is permanent. */
  layer: OverrideLayer;
  /** The key's own limits, if the override sets any. */
  limits?: readonly string[];
  /** Whether this is a block that was set by the policy's `block_for` or by a pause. */
  automatic: boolean;
};

/**
 * Names the key of a call such as {@link Client.usage} or {@link Client.unblock}:
 *
 * - A string is the key's text, and is never taken for a hash. A text that looks like a hash is
 *   refused, unless you set the option `literal`.
 * - A {@link KeyHash} has the hash that is shown for a key under `secret_keys`.
 * - An entry of a listing names the key that it describes, whether it has the text or the hash. It
 *   never needs `literal`. Pass the entry itself, because a copy or any other object is refused.
 *
 * Naming a key by its hash needs at least a viewer token, and does not work with inline limits.
 */
export type KeyRef = string | KeyHash | OverrideEntry | KeyUsage;

/** A field that {@link Client.setOverride} can remove from an override. */
export type OverrideField = "limits" | "tier" | "resetDay" | "timezone";

/**
 * A change to an override, for {@link Client.setOverride}. The fields that you leave out keep their
 * values. `tier: null` removes the tier, so that the key gets the limits that it would have without
 * one.
 */
export type OverridePatch = Override<string | null> & {
  /** The fields to remove. If this removes the override's last field, the override is deleted. */
  clear?: readonly OverrideField[];
  /**
   * Set this if your key's text really looks like a hash, an address range or a prefix, such as
   * `10.0.0.0/8` or `trial-*`. The call only ever applies to the key with exactly that text, so by
   * default it refuses such a text as a likely mistake.
   */
  literal?: boolean;
};

/** The result of {@link Client.setOverride}. */
export interface OverrideChange {
  /** The override after the change, or `undefined` if the change has removed its last field. */
  readonly override: OverrideEntry | undefined;
  /**
   * The key's other overrides that take precedence over all or part of the change, until they
   * expire or are deleted. For example, a temporary trial hides a change of the permanent tier.
   */
  readonly hiddenBy: readonly OverrideEntry[];
}

/** The option that nearly every method of a {@link Client} takes. */
export interface CallOptions {
  /**
   * Cancels the call, which then rejects with the signal's reason. A request that was already sent
   * may still be counted.
   *
   * `onUnavailable` does not apply to a cancelled call, even if the signal is an
   * `AbortSignal.timeout()`. To fail open after a timeout, set the client's `timeoutMs`.
   */
  signal?: AbortSignal;
}

/** The options of {@link Client.check} and {@link Client.peek}. */
export interface CheckOptions extends CallOptions, Pick<Check, "cost" | "limit"> {}

/** The options of {@link Client.charge}. */
export interface ChargeOptions extends Pick<Check, "cost" | "limit"> {}

/** The options of {@link Client.unblock}, and of the other calls that read or clear one key. */
export interface LiteralOptions extends CallOptions {
  /**
   * Set this if your key's text really looks like a hash. By default, the call refuses such a text
   * as a likely mistake. See {@link KeyRef}.
   */
  literal?: boolean;
}

/** The options of {@link Client.usage} and {@link Client.reset}. */
export interface KeyOptions extends LiteralOptions {
  /** If you check the key with inline limits, pass the same limits here. */
  limit?: string | readonly string[];
}

/** The options of {@link Client.pause}. */
export interface PauseOptions extends Omit<KeyOptions, "literal">, Pick<OverridePatch, "literal"> {}

/** The options of {@link Client.setUsage}. */
export interface SetUsageOptions extends CallOptions, Pick<OverridePatch, "literal"> {}

/** The options of {@link Client.block}. */
export interface BlockOptions extends CallOptions, Pick<OverridePatch, "note" | "literal"> {
  /** The milliseconds until the block ends. By default, it stays until you unblock the key. */
  expiresInMs?: number;
}

/** The options of {@link Client.getOverride}. */
export interface LayerOptions extends LiteralOptions {
  /** Which of the key's overrides to read. The default is the topmost one that the key has. */
  layer?: OverrideLayer;
}

/** The options of {@link Client.deleteOverride}. */
export interface DeleteOverrideOptions extends LiteralOptions {
  /** Which of the key's overrides to delete. */
  layer: OverrideLayer;
}

/** The options of {@link Client.listUsage}. */
export interface ListUsageOptions extends CallOptions {
  /**
   * Lists only the keys that have used at least this fraction of a limit, where 0.8 means 80%. By
   * default, all keys are listed.
   */
  minShare?: number;
  /**
   * Lists only the keys that have a limit of this type, and applies `minShare` only to such limits.
   */
  type?: LimitType;
}

/** The options of {@link Client.listOverrides}. */
export interface ListOptions extends CallOptions {
  /** Lists only the overrides of this policy. */
  policy?: string;
  /** Lists only blocks, only temporary overrides or only permanent overrides. */
  layer?: OverrideLayer;
}

/** The options of {@link Client.wait}. */
export interface WaitOptions extends CheckOptions, WaitAllOptions {}

/** The options of {@link Client.waitAll}. */
export interface WaitAllOptions extends CallOptions {
  /**
   * The longest time to wait, in milliseconds. The default is a day, which is also the maximum. The
   * call can take the client's `timeoutMs` longer than this.
   *
   * With 0, the call does not wait. Unlike a check, it still does not overtake calls that are
   * waiting.
   */
  maxWaitMs?: number;
}

/** The options of {@link Client.reserve} and {@link Client.reserveAll}. */
export interface ReserveOptions extends CallOptions {
  /**
   * The time to live, in milliseconds. The reservation expires if it is not renewed for this long,
   * and its estimates then stay counted.
   *
   * The value must not exceed the policy's `max_ttl`, which is a day by default and at most. The
   * default is a minute, or `max_ttl` if that is shorter.
   */
  ttlMs?: number;
  /**
   * Makes the call safe to repeat. While the reservation is open, a call with the same `id` and the
   * same checks returns that reservation and counts nothing more. The default is a random ID.
   */
  id?: string;
  /**
   * Whether the client renews the reservation after each third of its time to live. The default is
   * true.
   */
  autoRenew?: boolean;
  /**
   * The milliseconds after which the client stops renewing the reservation and aborts its `signal`,
   * so that a forgotten reservation expires. The value must be above 0, and may be `Infinity`. The
   * default is an hour. It has no effect with `autoRenew: false`.
   */
  maxHoldMs?: number;
  /**
   * Makes the call wait for its turn for up to this many milliseconds, like {@link Client.wait}.
   * The maximum is a day. The time to live starts when the turn has come. By default, the call does
   * not wait.
   */
  maxWaitMs?: number;
}
