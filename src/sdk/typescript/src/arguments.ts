// The arguments that the client's methods accept. In plain JavaScript, nothing else would stop
// `block(policy, key, 60_000)` from blocking a key for ever.

import type {
  AdmitOptions,
  BlockOptions,
  CallOptions,
  ChargeOptions,
  Check,
  CheckOptions,
  DeleteOverrideOptions,
  KeyOptions,
  LayerOptions,
  ListOptions,
  ListUsageOptions,
  LiteralOptions,
  OverrideField,
  OverridePatch,
  PauseOptions,
  ReserveOptions,
  SetUsageOptions,
  WaitAllOptions,
  WaitOptions,
} from "./types.js";
import { type OptionTypes, validateOptions, validateType } from "./validation.js";

const BOOLEAN = ["boolean", "undefined"] as const;
const NUMBER = ["number", "undefined"] as const;
const STRING = ["string", "undefined"] as const;
const LIMITS = ["string", "array", "undefined"] as const;
const INLINE_LIMIT = [...LIMITS, "null"] as const;

const CALL: OptionTypes<CallOptions> = { signal: ["AbortSignal", "null", "undefined"] };
const CHARGE: OptionTypes<ChargeOptions> = { cost: NUMBER, limit: INLINE_LIMIT };
const CHECK: OptionTypes<CheckOptions> = { ...CHARGE, ...CALL };
const WAIT: OptionTypes<WaitAllOptions> = { maxWaitMs: NUMBER, ...CALL };
const LITERAL: OptionTypes<LiteralOptions> = { literal: BOOLEAN, ...CALL };
const KEY: OptionTypes<KeyOptions> = { limit: INLINE_LIMIT, ...LITERAL };
const RESERVE: OptionTypes<ReserveOptions> = {
  ttlMs: NUMBER,
  id: STRING,
  autoRenew: BOOLEAN,
  maxHoldMs: NUMBER,
  ...WAIT,
};

const METHOD_OPTIONS = {
  check: CHECK,
  checkAll: CALL,
  peek: CHECK,
  admit: { refundable: BOOLEAN } satisfies OptionTypes<AdmitOptions>,
  charge: CHARGE,
  wait: { ...CHECK, ...WAIT } satisfies OptionTypes<WaitOptions>,
  waitAll: WAIT,
  pause: KEY satisfies OptionTypes<PauseOptions>,
  reserve: { ...CHECK, ...RESERVE },
  reserveAll: RESERVE,
  renew: CALL,
  usage: KEY,
  reset: KEY,
  setUsage: LITERAL satisfies OptionTypes<SetUsageOptions>,
  setOverride: CALL,
  block: { expiresInMs: NUMBER, note: STRING, ...LITERAL } satisfies OptionTypes<BlockOptions>,
  unblock: LITERAL,
  getOverride: { layer: STRING, ...LITERAL } satisfies OptionTypes<LayerOptions>,
  deleteOverride: { layer: ["string"], ...LITERAL } satisfies OptionTypes<DeleteOverrideOptions>,
  listOverrides: { policy: STRING, layer: STRING, ...CALL } satisfies OptionTypes<ListOptions>,
  listUsage: { minShare: NUMBER, type: STRING, ...CALL } satisfies OptionTypes<ListUsageOptions>,
  getPolicies: CALL,
  putPolicies: CALL,
};

const CHECK_FIELDS: OptionTypes<Check> = {
  policy: ["string"],
  // A missing key, as from an absent header, gets the same error as an empty one.
  key: ["string", "null", "undefined"],
  ...CHARGE,
};

const PATCH_FIELDS: OptionTypes<OverridePatch> = {
  limits: LIMITS,
  tier: ["string", "null", "undefined"],
  expiresInMs: NUMBER,
  resetDay: NUMBER,
  timezone: STRING,
  note: STRING,
  clear: ["array", "undefined"],
  literal: BOOLEAN,
};
/**
 * An override that was read can be passed back as a patch, as in `{ ...entry, note }`, and its extra
 * fields are then ignored. Other patches must not have `layer`, since a patch cannot choose its layer.
 */
const ENTRY_FIELDS = {
  ...PATCH_FIELDS,
  policy: STRING,
  key: STRING,
  layer: STRING,
  automatic: BOOLEAN,
};
const CLEARABLE: readonly OverrideField[] = ["limits", "tier", "resetDay", "timezone"];

export function validateCall(method: keyof typeof METHOD_OPTIONS, options: unknown): void {
  validateOptions(method, options, METHOD_OPTIONS[method]);
}

/** For a method without options, which would otherwise ignore a `{ cost: 5 }` or a second cost. */
export function validateNoExtra(signature: string, extra: readonly unknown[]): void {
  if (extra.some((argument) => argument !== undefined)) {
    throw new TypeError(`too many arguments; call ${signature}`);
  }
}

export function validateChecks(checks: readonly Check[]): void {
  validateType("the call", "checks", checks, ["array"]);
  for (const check of checks) validateOptions("a check", check, CHECK_FIELDS);
}

export function validateCosts(costs: number | readonly number[]): void {
  for (const cost of [costs].flat()) validateType("settle", "costs", cost, ["number"]);
}

export function validatePatch(patch: OverridePatch): void {
  const isEntry = ["policy", "key", "layer"].every((name) => name in Object(patch));
  validateOptions("an override", patch, isEntry ? ENTRY_FIELDS : PATCH_FIELDS);
  if (patch.clear?.some((name) => !CLEARABLE.includes(name))) {
    throw new TypeError(`"clear" of an override can list only ${CLEARABLE.join(", ")}`);
  }
}
