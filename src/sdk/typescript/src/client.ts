import { Attempts, MAX_WAIT_MS } from "./attempts.js";
import { Batcher } from "./batcher.js";
import { DenialCache } from "./denial-cache.js";
import { Endpoints, type Operation } from "./endpoints.js";
import {
  closedError,
  InvalidRequestError,
  ProtocolError,
  RateLimitExceededError,
  UnavailableError,
} from "./errors.js";
import { type ClientOptions, resolveOptions } from "./options.js";
import { pauseMs } from "./pause.js";
import {
  decodeAtomicDecision,
  decodeBody,
  decodeCharges,
  decodeKeyUsage,
  decodeOverride,
  decodeOverrideChange,
  decodePage,
  decodeUsage,
  encodeBody,
  encodeOverride,
  encodeUsage,
  expectNoContent,
  expectStatus,
  field,
  normalizeChecks,
  validatePath,
} from "./protocol.js";
import { type Outcome, RECOVERS_FROM, type Recovery, Reporter } from "./reporter.js";
import { Reservation, type ReserveOptions } from "./reservation.js";
import { Reserver } from "./reserver.js";
import { resetCount } from "./resets.js";
import type { HttpRequest, HttpResponse } from "./transport.js";
import type {
  AtomicDecision,
  CallOptions,
  Charge,
  Check,
  Decision,
  KeyUsage,
  LimitType,
  OverrideChange,
  OverrideEntry,
  OverrideLayer,
  OverridePatch,
  UsageReport,
} from "./types.js";
import { WaitQueues } from "./wait-queues.js";

const DEGRADED_RETRY_AFTER_MS = 1000;
/** How a successful charge is reported, since it is never denied. */
const CHARGED: AtomicDecision = { allowed: true, retryAfterMs: 0, decisions: [] };

export type CheckOptions = CallOptions & Pick<Check, "cost" | "limit">;
export type ChargeOptions = Pick<Check, "cost" | "limit">;
export type KeyOptions = CallOptions & Pick<Check, "limit">;
export type PauseOptions = KeyOptions & Pick<OverridePatch, "literal">;
export type SetUsageOptions = CallOptions & Pick<OverridePatch, "literal">;
export type BlockOptions = CallOptions & Pick<OverridePatch, "expiresInMs" | "note" | "literal">;

export interface LayerOptions extends CallOptions {
  /** By default, the topmost layer that the key has. */
  layer?: OverrideLayer;
}

export interface ListUsageOptions extends CallOptions {
  /** With 0.8, lists only the keys that have used at least 80 % of a limit. */
  minShare?: number;
  /** Considers only limits of this type. */
  type?: LimitType;
}

export interface ListOptions extends CallOptions {
  /** Lists only the overrides of this policy. */
  policy?: string;
  /** Lists only this layer. */
  layer?: OverrideLayer;
}

export type WaitOptions = CheckOptions & WaitAllOptions;

export interface WaitAllOptions extends CallOptions {
  /**
   * The longest time to wait: by default and at most a day. The client's `timeoutMs` comes on top.
   * With 0 the call does not wait, but still overtakes no other waiter.
   */
  maxWaitMs?: number;
}

/** The cluster's policy file. */
export interface PolicyFile {
  toml: string;
  /** Identifies the version that was read. */
  etag: string;
}

/** A client of a rate limiter cluster. Create one and share it, so that a heavy load is batched. */
export class Client implements AsyncDisposable {
  readonly #endpoints: Endpoints;
  readonly #batcher: Batcher;
  readonly #denials: DenialCache;
  readonly #reserver: Reserver;
  readonly #reporter: Reporter;
  readonly #waitQueues: WaitQueues;
  readonly #timeoutMs: number;
  readonly #onUnavailable: ClientOptions["onUnavailable"];
  #resetCount = resetCount();
  #isClosed = false;

  /**
   * Connects on first use.
   *
   * @throws {TypeError | RangeError} If there are no endpoints, or an option is invalid.
   */
  constructor(options: ClientOptions = {}) {
    const settings = resolveOptions(options);
    this.#endpoints = new Endpoints(settings);
    this.#batcher = new Batcher(this.#endpoints, settings.timeoutMs);
    this.#denials = new DenialCache(options.denialCacheSize ?? 0);
    this.#reporter = new Reporter(options.logger ?? console, options.onOutcome);
    this.#reserver = new Reserver(
      this.#endpoints,
      this.#denials,
      this.#reporter,
      settings.timeoutMs,
    );
    this.#waitQueues = new WaitQueues(settings.timeoutMs, (error) =>
      this.#reporter.waiterDelayed(error),
    );
    this.#timeoutMs = settings.timeoutMs;
    this.#onUnavailable = settings.onUnavailable;
  }

  /** Counts a request against a policy if it is within the limit. A denial is not an error. */
  async check(policy: string, key: string, options: CheckOptions = {}): Promise<Decision> {
    const { cost, limit, signal } = options;
    const checks = [{ policy, key, cost, limit }];
    const result = await this.#decide("check", checks, options, () => this.#check(checks, signal));
    return result.decisions[0] as Decision;
  }

  /** Counts all of up to 16 checks, or none if any is denied. */
  checkAll(checks: readonly Check[], options: CallOptions = {}): Promise<AtomicDecision> {
    return this.#decide("check_all", checks, options, () => this.#check(checks, options.signal));
  }

  /**
   * Counts usage that is known only afterwards, such as tokens or bytes, in full and even beyond the
   * limit. It is never denied, takes no concurrency permit, and starts no `block_for` block.
   *
   * Like a settlement, it takes no signal, since it must also be counted after the caller has left.
   *
   * @throws {UnavailableError} During an outage, whatever `onUnavailable` and the policy's
   *   `on_failure` say. A charge that may have been counted is not resent; see `mayHaveCounted`.
   */
  async charge(policy: string, key: string, options: ChargeOptions = {}): Promise<Charge> {
    const { cost, limit } = options;
    const charges = await this.chargeAll([{ policy, key, cost, limit }]);
    return charges[0] as Charge;
  }

  /** Like `charge`, for up to 16 keys. After an error with `mayHaveCounted`, some may be counted. */
  async chargeAll(checks: readonly Check[]): Promise<Charge[]> {
    const call = { operation: "charge", checks, startedAt: performance.now() } as const;
    const decode = (response: HttpResponse) =>
      decodeCharges(decodeBody(response, 200), checks.length);
    try {
      const body = encodeBody({ checks: normalizeChecks(checks) });
      const request: HttpRequest = { method: "POST", path: "/v1/charge", body };
      const charges = await this.#reserver.track(this.#run(request, { decode, atMostOnce: true }));
      this.#reporter.report(call, CHARGED);
      return charges;
    } catch (error) {
      this.#reporter.report(call, undefined, error);
      throw error;
    }
  }

  /**
   * Like `check`, but waits for its turn in the key's wait queue, which all clients share. Checks
   * that do not wait may pass the queue. If the signal aborts, the waiter leaves the queue.
   *
   * It returns only if the call may go ahead. It keeps trying during an outage, and `onUnavailable`
   * applies only when its time is up. Any number of calls may wait: the client holds back those that
   * a node has no room for.
   *
   * @throws {RateLimitExceededError} When `maxWaitMs` is up, or is known to be too short.
   */
  async wait(policy: string, key: string, options: WaitOptions = {}): Promise<Decision> {
    const { cost, limit } = options;
    const result = await this.waitAll([{ policy, key, cost, limit }], options);
    return result.decisions[0] as Decision;
  }

  /**
   * Like `wait`, until all of up to 16 checks can be counted at the same moment. It holds no permits
   * while it waits.
   */
  async waitAll(checks: readonly Check[], options: WaitAllOptions = {}): Promise<AtomicDecision> {
    const { maxWaitMs = MAX_WAIT_MS, signal } = options;
    const wait = () => this.#wait(checks, maxWaitMs, signal);
    const result = await this.#decide("wait", checks, options, wait);
    if (!result.allowed) throw new RateLimitExceededError(result);
    return result;
  }

  /**
   * Denies a key to all clients for a while. Call it when the API that the key stands for answers
   * 429. Waiters keep their places, and a longer pause or block stays.
   *
   * `duration` is a number of milliseconds, the `Retry-After` header as it came, or a duration such
   * as `"6m0s"`. A header that is missing pauses for 1 s. So does one that is unreadable, which is
   * logged as a warning. Zero and dates in the past do nothing.
   *
   * Returns the milliseconds that this pause lasts, which is 0 for an `unlimited` key. Without an
   * admin token, it is at most the policy's `max_pause`, or `max_inline_pause` if `limit` is given.
   *
   * A range or a prefix is refused as the key, unless it is `literal`.
   *
   * @throws {UnauthorizedError} If that maximum is not set, and the token is not an admin's.
   */
  async pause(
    policy: string,
    key: string,
    duration: number | string | null | undefined,
    { limit, literal, signal }: PauseOptions = {},
  ): Promise<number> {
    const durationMs = pauseMs(duration, (value) => this.#reporter.unreadablePause(value));
    if (durationMs === 0) return 0;
    const path = keyPath(policy, key, limit, "/pause");
    const body = encodeBody({ duration_ms: durationMs, literal });
    const decode = (response: HttpResponse) =>
      field(decodeBody(response, 200), "paused_for_ms", "number");
    try {
      return await this.#run({ method: "POST", path, body }, { decode, signal });
    } finally {
      this.#denials.invalidate([{ policy, key }]);
    }
  }

  /**
   * Counts an estimated cost, to be replaced by the real one, and holds one permit of each
   * concurrency limit. Test the result's `allowed`, unless it waits: then a denial is thrown.
   *
   * If the call is aborted or times out, the reservation is cancelled in the background, unless the
   * caller chose its `id`.
   */
  reserve(
    policy: string,
    key: string,
    options: CheckOptions & ReserveOptions = {},
  ): Promise<Reservation> {
    return this.reserveAll([{ policy, key, cost: options.cost, limit: options.limit }], options);
  }

  /** Reserves all of up to 16 checks, or none if any is denied. */
  async reserveAll(checks: readonly Check[], options: ReserveOptions = {}): Promise<Reservation> {
    const operation = options.maxWaitMs === undefined ? "reserve" : "wait";
    const reserve = () => this.#reserve(checks, options);
    const result = await this.#decide(operation, checks, options, reserve);
    if (operation === "wait" && !result.allowed) throw new RateLimitExceededError(result);
    return result instanceof Reservation ? result : new Reservation(result);
  }

  /** Returns a key's tier, the usage of each of its limits, and its block. Counts nothing. */
  async usage(
    policy: string,
    key: string,
    { limit, signal }: KeyOptions = {},
  ): Promise<UsageReport> {
    const decode = (response: HttpResponse) => decodeUsage(decodeBody(response, 200));
    return this.#run({ method: "GET", path: keyPath(policy, key, limit) }, { decode, signal });
  }

  /** Clears a key's counts. Needs an admin token, unless the key has an inline `limit`. */
  async reset(policy: string, key: string, { limit, signal }: KeyOptions = {}): Promise<void> {
    await this.#changeKey({ method: "DELETE", path: keyPath(policy, key, limit) }, signal);
  }

  /**
   * Replaces the usage of each of a key's limits. `null` leaves a limit as it is, and is required
   * for a concurrency limit. Needs an admin token. A range or a prefix is refused as the key, unless
   * it is `literal`.
   */
  async setUsage(
    policy: string,
    key: string,
    used: readonly (number | null)[],
    { literal, signal }: SetUsageOptions = {},
  ): Promise<void> {
    const body = encodeUsage(policy, used, literal);
    await this.#changeKey({ method: "PUT", path: keyPath(policy, key), body }, signal);
  }

  /**
   * Changes the named fields of one layer of a key, and nothing else. Needs an admin token.
   *
   * With `expiresInMs` that is the temporary layer, and otherwise the permanent one.
   * `limits: "blocked"` sets the block instead.
   */
  async setOverride(
    policy: string,
    key: string,
    patch: OverridePatch,
    { signal }: CallOptions = {},
  ): Promise<OverrideChange> {
    const body = encodeOverride(policy, patch);
    const request: HttpRequest = { method: "PATCH", path: overridePath(policy, key), body };
    const decode = (response: HttpResponse) => decodeOverrideChange(decodeBody(response, 200));
    return await this.#change(request, { decode, atMostOnce: true, signal });
  }

  /** Denies everything, on top of the key's other layers. Needs an admin token. */
  async block(
    policy: string,
    key: string,
    { signal, ...options }: BlockOptions = {},
  ): Promise<void> {
    await this.setOverride(policy, key, { ...options, limits: "blocked" }, { signal });
  }

  /** Lifts only a key's block, even a pause or one set by `block_for`. Needs an admin token. */
  unblock(policy: string, key: string, { signal }: CallOptions = {}): Promise<void> {
    return this.deleteOverride(policy, key, { layer: "block", signal });
  }

  /** Returns a key's top layer, or `layer`, if it has one. Needs an admin token. */
  async getOverride(
    policy: string,
    key: string,
    { layer, signal }: LayerOptions = {},
  ): Promise<OverrideEntry | undefined> {
    const decode = (response: HttpResponse) => decodeOverride(decodeBody(response, 200));
    try {
      return await this.#run(
        { method: "GET", path: overridePath(policy, key, layer) },
        { decode, signal },
      );
    } catch (error) {
      if (error instanceof InvalidRequestError && error.code === "no-override") return undefined;
      throw error;
    }
  }

  /** Lifts one layer of a key, if it has that layer. Needs an admin token. */
  async deleteOverride(
    policy: string,
    key: string,
    { layer, signal }: CallOptions & { layer: OverrideLayer },
  ): Promise<void> {
    await this.#changeKey({ method: "DELETE", path: overridePath(policy, key, layer) }, signal);
  }

  /**
   * Yields each layer of each key, in no order. The timeout applies to each page. Needs an admin
   * token.
   */
  async *listOverrides({
    policy,
    layer,
    signal,
  }: ListOptions = {}): AsyncGenerator<OverrideEntry, void> {
    const query = new URLSearchParams();
    if (policy !== undefined) query.set("policy", policy);
    if (layer !== undefined) query.set("layer", layer);
    for await (const entry of this.#list("/v1/overrides", query, "overrides", signal)) {
      yield decodeOverride(entry);
    }
  }

  /**
   * Yields the keys of a policy that has `store_keys`, in no order. The timeout applies to each
   * page. Needs an admin token.
   */
  async *listUsage(
    policy: string,
    { minShare, type, signal }: ListUsageOptions = {},
  ): AsyncGenerator<KeyUsage, void> {
    const query = new URLSearchParams({ policy });
    if (minShare !== undefined) query.set("min_share", `${minShare}`);
    if (type !== undefined) query.set("type", type);
    for await (const entry of this.#list("/v1/usage", query, "keys", signal)) {
      yield decodeKeyUsage(entry);
    }
  }

  /** Yields the entries in the field `name` of every page. */
  async *#list(resource: string, query: URLSearchParams, name: string, signal?: AbortSignal) {
    const decode = (response: HttpResponse) => decodePage(decodeBody(response, 200), name);
    for (;;) {
      const path = query.toString() ? `${resource}?${query}` : resource;
      const { entries, next } = await this.#run({ method: "GET", path }, { decode, signal });
      yield* entries;
      if (next === null) return;
      query.set("cursor", next);
    }
  }

  /** Reads the policy file. Needs an admin token. */
  getPolicies({ signal }: CallOptions = {}): Promise<PolicyFile> {
    return this.#run({ method: "GET", path: "/v1/policies" }, { decode: decodePolicies, signal });
  }

  /**
   * Replaces the policy file, and returns the new version. Needs an admin token.
   *
   * @throws {PoliciesChangedError} If `etag` is not that of the current version.
   */
  putPolicies({ toml, etag }: PolicyFile, { signal }: CallOptions = {}): Promise<PolicyFile> {
    const headers = { "content-type": "application/toml", "if-match": etag };
    const request: HttpRequest = { method: "PUT", path: "/v1/policies", headers, body: toml };
    return this.#change(request, { decode: decodePolicies, atMostOnce: true, signal });
  }

  /**
   * Waits up to ten seconds for charges, settlements and cancellations, and closes the connections.
   * Waiters and further calls fail. Idle connections do not keep a process alive.
   */
  async close(): Promise<void> {
    this.#isClosed = true;
    this.#waitQueues.close();
    await this.#reserver.close();
    this.#endpoints.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #beginCall(signal: AbortSignal | undefined): void {
    signal?.throwIfAborted();
    if (this.#isClosed) throw closedError(false);
    if (this.#resetCount !== resetCount()) {
      this.#resetCount = resetCount();
      this.#denials.clear();
      this.#endpoints.closeBreakers();
    }
  }

  /** Runs a check or a reservation, applies `onUnavailable`, and reports the outcome. */
  async #decide(
    operation: Outcome["operation"],
    checks: readonly Check[],
    options: CallOptions & Recovery,
    request: () => Promise<AtomicDecision>,
  ): Promise<AtomicDecision> {
    const { signal } = options;
    const call = { operation, checks, signal, startedAt: performance.now() };
    try {
      this.#beginCall(signal);
      const decision = await request();
      this.#reporter.report(call, decision);
      return decision;
    } catch (error) {
      if (options[RECOVERS_FROM]?.(error)) throw error;
      const decision = signal?.aborted ? undefined : this.#degrade(checks, error);
      this.#reporter.report(call, decision, error);
      if (!decision) throw error;
      return decision;
    }
  }

  async #check(checks: readonly Check[], signal?: AbortSignal): Promise<AtomicDecision> {
    const body = encodeBody({ checks: normalizeChecks(checks) });
    const now = performance.now();
    const cached = this.#denials.get(body, checks, now);
    if (cached) return cached;
    this.#endpoints.requireReachable();
    const result = await this.#batcher.submit(body, checks.length, signal);
    this.#denials.add(body, result, now);
    return result;
  }

  #wait(
    checks: readonly Check[],
    maxWaitMs: number,
    signal?: AbortSignal,
  ): Promise<AtomicDecision> {
    const body = encodeBody({ checks: normalizeChecks(checks) });
    const request = (): HttpRequest => ({ method: "POST", path: "/v1/check", body });
    const decode = (response: HttpResponse) =>
      decodeAtomicDecision(decodeBody(response, 200), checks.length);
    return this.#waitQueues.run(checks, maxWaitMs, signal, (wait, signal) => {
      this.#endpoints.requireReachable(wait);
      const attempts = new Attempts(performance.now() + this.#timeoutMs, wait);
      return this.#endpoints.run({ request, decode, signal }, attempts);
    });
  }

  #reserve(checks: readonly Check[], options: ReserveOptions): Promise<AtomicDecision> {
    const normalized = normalizeChecks(checks);
    if (options.maxWaitMs === undefined) return this.#reserver.reserve(normalized, options);
    return this.#waitQueues.run(checks, options.maxWaitMs, options.signal, (wait, signal) =>
      this.#reserver.reserve(normalized, { ...options, signal }, wait),
    );
  }

  async #run<T>(request: HttpRequest, operation: Omit<Operation<T>, "request">): Promise<T> {
    this.#beginCall(operation.signal);
    validatePath(request.path);
    this.#endpoints.requireReachable();
    const attempts = new Attempts(performance.now() + this.#timeoutMs);
    return this.#endpoints.run({ ...operation, request: () => request }, attempts);
  }

  /** Runs a request that may make cached denials obsolete. */
  #change<T>(request: HttpRequest, operation: Omit<Operation<T>, "request">): Promise<T> {
    return this.#run(request, operation).finally(() => this.#denials.clear());
  }

  /** Resending such a request could undo somebody else's later change. */
  #changeKey(request: HttpRequest, signal?: AbortSignal): Promise<void> {
    return this.#change(request, { decode: expectNoContent, atMostOnce: true, signal });
  }

  /** Returns the decision of `onUnavailable`, if it applies to `error`. */
  #degrade(checks: readonly Check[], error: unknown): AtomicDecision | undefined {
    if (this.#onUnavailable === "throw" || !(error instanceof UnavailableError)) return undefined;
    const allowed = this.#onUnavailable === "allow";
    if (allowed && error.failsClosed) return undefined;
    const retryAfterMs = allowed ? 0 : DEGRADED_RETRY_AFTER_MS;
    const decisions = checks.map(
      ({ policy }): Decision => ({
        policy,
        allowed,
        limit: 0,
        windowMs: 0,
        remaining: 0,
        replenishAfterMs: 0,
        resetAfterMs: 0,
        retryAfterMs,
        source: "degraded",
        shadowDenied: false,
        limits: [],
      }),
    );
    return { allowed, retryAfterMs, decisions };
  }
}

/** Puts the key in the query, because URL parsers remove `.` and `..` from paths. */
function keyPath(policy: string, key: string, limits: Check["limit"] = [], suffix = ""): string {
  const query = new URLSearchParams({ key });
  for (const limit of [limits].flat()) query.append("limit", limit);
  return `/v1/keys/${encodeURIComponent(policy)}${suffix}?${query}`;
}

function overridePath(policy: string, key: string, layer?: OverrideLayer): string {
  const query = new URLSearchParams({ key });
  if (layer !== undefined) query.set("layer", layer);
  return `/v1/overrides/${encodeURIComponent(policy)}?${query}`;
}

function decodePolicies(response: HttpResponse): PolicyFile {
  expectStatus(response, 200);
  if (!response.etag) throw new ProtocolError("the policy file has no ETag");
  return { toml: response.body, etag: response.etag };
}
