// Converts between the JSON bodies of the HTTP API and this package's types. Every field is
// validated, so that a malformed response is never mistaken for a decision.

import {
  InvalidRequestError,
  LastingOutageError,
  PoliciesChangedError,
  ProtocolError,
  type RateLimiterError,
  TransportError,
  UnauthorizedError,
  UnavailableError,
  UnknownReservationError,
} from "./errors.js";
import { markEntry } from "./key-name.js";
import type { HttpResponse } from "./transport.js";
import type {
  AtomicDecision,
  Block,
  Charge,
  Check,
  Decision,
  DenialCause,
  KeyUsage,
  LimitType,
  OverrideChange,
  OverrideEntry,
  OverrideLayer,
  OverridePatch,
  Source,
  Usage,
  UsageReport,
} from "./types.js";

export const MAX_KEY_BYTES = 256;
const MAX_BODY_BYTES = 64 * 1024;
/** Half of the largest request head that a node accepts. */
const MAX_URL_BYTES = 32 * 1024;
/** The outages that say nothing about a key's counts. Any other one fails closed. */
const MAY_FAIL_OPEN = ["unavailable", "overloaded", "deadline-exceeded", "body-timeout"];
/**
 * Those from 520 are Cloudflare's, which `fetch` in a Worker also gives for a server that is down.
 * Its 525 and 526 are failures of TLS, which are no outage.
 */
const PROXY_FAILURES = [408, 502, 503, 504, 520, 521, 522, 523, 524, 530];

type Json = Record<string, unknown>;

interface Primitives {
  boolean: boolean;
  number: number;
  string: string;
}

function isObject(value: unknown): value is Json {
  return typeof value === "object" && value !== null;
}

export function field<T extends keyof Primitives>(
  body: Json,
  name: string,
  type: T,
): Primitives[T] {
  if (typeof body[name] !== type) {
    throw new ProtocolError(`the response lacks the ${type} "${name}"`);
  }
  return body[name] as Primitives[T];
}

export function objects(body: Json, name: string, length?: number): Json[] {
  return listOf(isObject, body, name, length);
}

export function objectsOrNulls(body: Json, name: string, length: number): (Json | null)[] {
  return listOf((item) => item === null || isObject(item), body, name, length);
}

function listOf<T>(
  isItem: (item: unknown) => item is T,
  body: Json,
  name: string,
  length?: number,
): T[] {
  const list = body[name];
  if (!Array.isArray(list) || !list.every(isItem) || list.length !== (length ?? list.length)) {
    throw new ProtocolError(`the response has a missing or malformed list "${name}"`);
  }
  return list;
}

function parseObject(text: string): Json | undefined {
  try {
    const value: unknown = JSON.parse(text);
    return isObject(value) ? value : undefined;
  } catch {
    return undefined;
  }
}

function unexpected({ status, body }: HttpResponse): ProtocolError {
  return new ProtocolError(`unexpected response ${status} ${JSON.stringify(body.slice(0, 80))}`);
}

/** Returns the body if it is a node's problem. A gateway's own JSON errors may have a `code` too. */
function parseProblem({ body }: HttpResponse): Json | undefined {
  const problem = parseObject(body);
  return problem && "code" in problem && "may_have_counted" in problem ? problem : undefined;
}

/** Returns the `Retry-After` header in milliseconds, or 0 unless it is a number of seconds. */
function retryAfterHeader({ retryAfter = "" }: HttpResponse): number {
  return /^\d+$/.test(retryAfter) ? Number(retryAfter) * 1000 : 0;
}

/** Throws if `response` is a proxy's report that it got no response from a node. */
export function rejectProxyFailure(response: HttpResponse): void {
  const { status } = response;
  if (!PROXY_FAILURES.includes(status) || parseProblem(response)) return;
  throw new TransportError(`a proxy responded with ${status}`, {
    code: "unreachable",
    wasSent: true,
    retryAfterMs: retryAfterHeader(response),
  });
}

/** Throws the error that `response` describes, unless it has the expected status. */
export function expectStatus(response: HttpResponse, expected: number): void {
  if (response.status === expected) return;
  const problem = parseProblem(response);
  if (!problem) throw unexpected(response);
  throw decodeProblem({ retry_after_ms: retryAfterHeader(response), ...problem });
}

export function expectNoContent(response: HttpResponse): void {
  expectStatus(response, 204);
}

/** Returns the body of a response that has the expected status, or is a denial. */
export function decodeBody(response: HttpResponse, expected: number): Json {
  if (response.status !== 429) expectStatus(response, expected);
  const body = parseObject(response.body);
  if (!body) throw unexpected(response);
  return body;
}

export function decodeProblem(problem: Json): RateLimiterError {
  const status = field(problem, "status", "number");
  const code = field(problem, "code", "string");
  const details = { code, mayHaveCounted: field(problem, "may_have_counted", "boolean") };
  let message = field(problem, "detail", "string");
  for (const error of problem.errors ? objects(problem, "errors") : []) {
    const place = error.line ? `line ${error.line}, column ${error.column}: ` : "";
    message += `\n${place}${error.message}${error.hint ? ` (${error.hint})` : ""}`;
  }
  if (status >= 500 || status === 408) {
    const retryAfterMs = problem.retry_after_ms ? field(problem, "retry_after_ms", "number") : 0;
    const failsClosed = !MAY_FAIL_OPEN.includes(code);
    const Outage = problem.lasting ? LastingOutageError : UnavailableError;
    return new Outage(message, { ...details, retryAfterMs, failsClosed });
  }
  if (status === 401 || status === 403) return new UnauthorizedError(message, details);
  if (code === "unknown-reservation") return new UnknownReservationError(message, details);
  if (code === "policies-changed") return new PoliciesChangedError(message, details);
  return new InvalidRequestError(message, details);
}

/** Whether `text` has more than `maxBytes` in UTF-8, where a code unit takes one to three. */
export function isLongerThan(text: string, maxBytes: number): boolean {
  if (text.length > maxBytes) return true;
  return text.length * 3 > maxBytes && new TextEncoder().encode(text).length > maxBytes;
}

/**
 * Returns the body of a request. A node may close the connection on an oversized
 * one, which would look like an outage and pass under `onUnavailable: "allow"`.
 */
export function encodeBody(fields: Json): string {
  const body = JSON.stringify(fields);
  if (isLongerThan(body, MAX_BODY_BYTES)) {
    const message = `the request has more than ${MAX_BODY_BYTES} bytes; shorten its policy names, limits or id`;
    throw new InvalidRequestError(message, { code: "body-too-large" });
  }
  return body;
}

/** A node may close the connection on an oversized URL, which would open the circuit breaker. */
export function validatePath(path: string): void {
  if (path.length <= MAX_URL_BYTES) return;
  const message = `the URL has more than ${MAX_URL_BYTES} bytes; shorten the key`;
  throw new InvalidRequestError(message, { code: "bad-request" });
}

/** JSON has no NaN or infinity, and the node would take the resulting `null` for a default. */
function requireWhole(value: number, name: string, policy: string): void {
  if (Number.isSafeInteger(value) && value >= 0) return;
  const message = `${name} for policy "${policy}" must be a whole number, but is ${value}`;
  throw new InvalidRequestError(message, { code: "bad-request" });
}

/** Returns checks in a canonical form. */
export function normalizeChecks(checks: readonly Check[]): (Check & { cost: number })[] {
  return checks.map(({ policy, key, cost = 1, limit }) => {
    requireWhole(cost, "the cost", policy);
    // A node would refuse it too, but during an outage `onUnavailable` could allow it.
    if (!key) {
      const message = `the key for policy "${policy}" is empty`;
      throw new InvalidRequestError(message, { code: "key-empty" });
    }
    if (isLongerThan(key, MAX_KEY_BYTES)) {
      const message = `the key for policy "${policy}" has more than ${MAX_KEY_BYTES} bytes; hash it`;
      throw new InvalidRequestError(message, { code: "key-too-long" });
    }
    return { policy, key, cost, limit: limit ?? undefined };
  });
}

export function encodeOverride(policy: string, patch: OverridePatch): string {
  const { limits, tier, expiresInMs, resetDay, timezone, note, literal, clear = [] } = patch;
  const invalid = (message: string) =>
    new InvalidRequestError(message, { code: "invalid-argument" });
  if (expiresInMs !== undefined) requireWhole(expiresInMs, "expiresInMs", policy);
  if (resetDay !== undefined) requireWhole(resetDay, "resetDay", policy);

  const body: Json = {
    limits,
    tier,
    expires_in_ms: expiresInMs,
    reset_day: resetDay,
    timezone,
    note,
    literal,
  };
  for (const name of clear) {
    const isSet = patch[name] !== undefined && patch[name] !== null;
    if (isSet) throw invalid(`${name} is both set and cleared; do one of them`);
    body[name === "resetDay" ? "reset_day" : name] = null;
  }
  return encodeBody(body);
}

export function encodeUsage(
  policy: string,
  used: readonly (number | null)[],
  literal: boolean | undefined,
): string {
  for (const value of used) if (value !== null) requireWhole(value, "the usage", policy);
  return encodeBody({ used, literal });
}

export function decodeAtomicDecision(body: Json, checkCount: number): AtomicDecision {
  return {
    allowed: field(body, "allowed", "boolean"),
    retryAfterMs: field(body, "retry_after_ms", "number"),
    decisions: objects(body, "decisions", checkCount).map(decodeDecision),
  };
}

export function decodePeek(body: Json): AtomicDecision {
  const decision = decodeDecision(body);
  return { allowed: decision.allowed, retryAfterMs: decision.retryAfterMs, decisions: [decision] };
}

export interface CheckResult extends AtomicDecision {
  /** Is set if the request had a `reservation_id`, and a key has a concurrency limit. */
  readonly permit?: Permit;
}

export interface Permit {
  readonly token: string;
  readonly ttlMs: number;
}

export function decodeCheckResult(body: Json, checkCount: number): CheckResult {
  const decision = decodeAtomicDecision(body, checkCount);
  if (body.reservation === undefined) return decision;
  const token = field(body, "reservation", "string");
  return { ...decision, permit: { token, ttlMs: field(body, "ttl_ms", "number") } };
}

function decodeDecision(body: Json): Decision {
  return {
    policy: field(body, "policy", "string"),
    allowed: field(body, "allowed", "boolean"),
    limit: field(body, "limit", "number"),
    windowMs: field(body, "window_ms", "number"),
    remaining: field(body, "remaining", "number"),
    replenishAfterMs: field(body, "replenish_after_ms", "number"),
    resetAfterMs: field(body, "reset_after_ms", "number"),
    retryAfterMs: field(body, "retry_after_ms", "number"),
    source: field(body, "source", "string") as Source,
    shadowDenied: field(body, "shadow_denied", "boolean"),
    cause: isObject(body.cause) ? decodeCause(body.cause) : undefined,
    ...(body.permanent_block === true && { permanentBlock: true }),
    limits: (body.limits ? objects(body, "limits") : []).map((limit) => ({
      name: field(limit, "name", "string"),
      limit: field(limit, "limit", "number"),
      windowMs: field(limit, "window_ms", "number"),
    })),
  };
}

function decodeCause(body: Json): DenialCause {
  const type = field(body, "type", "string") as DenialCause["type"];
  if (type !== "limit") return { type };
  const limit = field(body, "limit", "string");
  if (body.reserved === true) return { type, limit, reserved: true };
  return body.tolerance === true ? { type, limit, tolerance: true } : { type, limit };
}

export function decodeCharges(body: Json, checkCount: number): Charge[] {
  return objects(body, "charges", checkCount).map((charge) => ({
    policy: field(charge, "policy", "string"),
    withinLimit: field(charge, "within_limit", "boolean"),
    limit: field(charge, "limit", "number"),
    windowMs: field(charge, "window_ms", "number"),
    remaining: field(charge, "remaining", "number"),
    resetAfterMs: field(charge, "reset_after_ms", "number"),
  }));
}

export function decodeUsage(body: Json): UsageReport {
  return {
    ...(body.tier !== null && { tier: field(body, "tier", "string") }),
    limits: decodeLimitUsages(body),
    ...(isObject(body.block) && { block: decodeBlock(body.block) }),
  };
}

function decodeBlock(body: Json): Block {
  return {
    ...("expires_in_ms" in body && { expiresInMs: field(body, "expires_in_ms", "number") }),
    automatic: field(body, "automatic", "boolean"),
  };
}

function decodeLimitUsages(body: Json): Usage[] {
  return objects(body, "limits").map((usage) => ({
    definition: field(usage, "definition", "string"),
    type: field(usage, "type", "string") as LimitType,
    limit: field(usage, "limit", "number"),
    windowMs: field(usage, "window_ms", "number"),
    used: field(usage, "used", "number"),
    remaining: field(usage, "remaining", "number"),
    resetAfterMs: field(usage, "reset_after_ms", "number"),
    ...(usage.resets_at_ms !== null && {
      resetsAt: new Date(field(usage, "resets_at_ms", "number")),
    }),
  }));
}

export function decodeOverride(body: Json): OverrideEntry {
  return markEntry({
    policy: field(body, "policy", "string"),
    key: field(body, "key", "string"),
    layer: field(body, "layer", "string") as OverrideLayer,
    automatic: body.automatic === true,
    ...decodeOverrideLimits(body),
    ...("expires_in_ms" in body && { expiresInMs: field(body, "expires_in_ms", "number") }),
    ...("reset_day" in body && { resetDay: field(body, "reset_day", "number") }),
    ...("timezone" in body && { timezone: field(body, "timezone", "string") }),
    ...("note" in body && { note: field(body, "note", "string") }),
  });
}

function decodeOverrideLimits(body: Json) {
  if (Array.isArray(body.limits)) return { limits: body.limits.map(String) };
  if ("tier" in body) return { tier: field(body, "tier", "string") };
  return {};
}

export function decodeOverrideChange(body: Json): OverrideChange {
  return {
    override: isObject(body.override) ? decodeOverride(body.override) : undefined,
    hiddenBy: objects(body, "hidden_by").map(decodeOverride),
  };
}

export function decodeKeyUsage(body: Json): KeyUsage {
  return markEntry({
    policy: field(body, "policy", "string"),
    key: field(body, "key", "string"),
    share: field(body, "share", "number"),
    ...decodeUsage(body),
  });
}

/** Decodes a page of a listing, whose entries are in the field `name`. */
export function decodePage(body: Json, name: string): { entries: Json[]; next: string | null } {
  return {
    entries: objects(body, name),
    next: body.next_cursor === null ? null : field(body, "next_cursor", "string"),
  };
}
