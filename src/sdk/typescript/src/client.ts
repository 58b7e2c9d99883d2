import {
  validateCall,
  validateChecks,
  validateCosts,
  validateNoExtra,
  validatePatch,
} from "./arguments.js";
import { Attempts, MAX_WAIT_MS } from "./attempts.js";
import { CHECKS } from "./batch-kinds.js";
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
import { keyPath, nameKey, overridePath } from "./key-name.js";
import { type ClientOptions, resolveOptions } from "./options.js";
import { pauseMs } from "./pause.js";
import {
  type CheckResult,
  decodeAtomicDecision,
  decodeBody,
  decodeCharges,
  decodeKeyUsage,
  decodeOverride,
  decodeOverrideChange,
  decodePage,
  decodePeek,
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
import { type Outcome, Reporter } from "./reporter.js";
import { Reservation } from "./reservation.js";
import { Reserver } from "./reserver.js";
import { resetCount } from "./resets.js";
import type { HttpRequest, HttpResponse } from "./transport.js";
import type {
  Admission,
  AdmitOptions,
  AtomicDecision,
  BlockOptions,
  CallOptions,
  Charge,
  ChargeOptions,
  Check,
  CheckOptions,
  Decision,
  DeleteOverrideOptions,
  KeyOptions,
  KeyRef,
  KeyUsage,
  LayerOptions,
  ListOptions,
  ListUsageOptions,
  LiteralOptions,
  OverrideChange,
  OverrideEntry,
  OverrideLayer,
  OverridePatch,
  PauseOptions,
  ReserveOptions,
  SetUsageOptions,
  UsageReport,
  WaitAllOptions,
  WaitOptions,
} from "./types.js";
import { validateOptions, validateType } from "./validation.js";
import { WaitQueues } from "./wait-queues.js";

const DEGRADED_RETRY_AFTER_MS = 1000;
/** How a successful charge is reported, since it is never denied. */
const CHARGED: AtomicDecision = { allowed: true, retryAfterMs: 0, decisions: [] };

/** A version of the cluster's policy file. */
export interface PolicyFile {
  /** The text of the file. */
  toml: string;
  /**
   * Identifies the version that was read, so that {@link Client.putPolicies} can detect a
   * concurrent change.
   */
  etag: string;
}

/**
 * A client of a rate limiter cluster.
 *
 * Create one client and share it in your process. It sends the checks of one turn of the event loop
 * together, and remembers which endpoints have failed.
 *
 * Every method that contacts a node can reject with these errors:
 *
 * - {@link UnavailableError} during an outage. For checks, peeks, waits and reservations, the
 *   option {@link ClientOptions.onUnavailable} can replace this error with a decision.
 * - {@link InvalidRequestError} if the request is refused, for example because its policy is
 *   unknown.
 * - {@link UnauthorizedError} if the access token or a certificate is not accepted.
 * - {@link ProtocolError} if the response does not come from a node.
 * - A `TypeError` if an option is unknown, or if an argument or option has the wrong type.
 */
export class Client implements AsyncDisposable {
  readonly #endpoints: Endpoints;
  readonly #batcher: Batcher<CheckResult>;
  readonly #denials: DenialCache;
  readonly #reserver: Reserver;
  readonly #reporter: Reporter;
  readonly #waitQueues: WaitQueues;
  readonly #timeoutMs: number;
  readonly #onUnavailable: ClientOptions["onUnavailable"];
  #resetCount = resetCount();
  #isClosed = false;

  /**
   * Creates a client. It does not connect until you first use it.
   *
   * @throws A `TypeError` or a `RangeError` if there are no endpoints, or if an option is invalid.
   */
  constructor(options: ClientOptions = {}) {
    const settings = resolveOptions(options);
    this.#endpoints = new Endpoints(settings);
    this.#batcher = new Batcher(CHECKS, this.#endpoints, settings.timeoutMs);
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

  /**
   * Takes permits for a key if its limits have room for them. A denial is not an error, so test the
   * decision's `allowed`.
   *
   * @param policy The name of the policy, which sets the limits.
   * @param key The thing that you limit, such as a user ID. It must have 1 to 256 bytes of UTF-8.
   */
  async check(policy: string, key: string, options: CheckOptions = {}): Promise<Decision> {
    validateCall("check", options);
    const { cost, limit, signal } = options;
    const checks = [{ policy, key, cost, limit }];
    const result = await this.#decide("check", checks, options, () => this.#check(checks, signal));
    return result.decisions[0] as Decision;
  }

  /** Makes up to 16 checks together. If any of them is denied, none is counted. */
  async checkAll(checks: readonly Check[], options: CallOptions = {}): Promise<AtomicDecision> {
    validateCall("checkAll", options);
    return this.#decide("check_all", checks, options, () => this.#check(checks, options.signal));
  }

  /**
   * Returns the decision that {@link check} would make, without counting anything. Another caller
   * can take the permits at any moment, so use a check to admit a request.
   *
   * A peek never uses the denial cache, and it is always safe to repeat.
   */
  async peek(policy: string, key: string, options: CheckOptions = {}): Promise<Decision> {
    validateCall("peek", options);
    const { cost, limit, signal } = options;
    const check = { policy, key, cost, limit };
    const result = await this.#decide("peek", [check], options, () => this.#peek(check, signal));
    return result.decisions[0] as Decision;
  }

  /**
   * Decides an incoming request for middleware. This is like {@link checkAll}, but also takes a
   * permit for each key that has a concurrency limit. Call the result's `release` when the request
   * has ended.
   *
   * @param isOpen Says whether the request is still being served. The client asks before each
   *   renewal. Without renewals, the permits expire within a minute.
   */
  async admit(
    checks: readonly Check[],
    isOpen: () => boolean,
    options: AdmitOptions = {},
  ): Promise<Admission> {
    validateCall("admit", options);
    validateType("admit", "isOpen", isOpen, ["function"]);
    return this.#decide("check_all", checks, {}, async (): Promise<Admission> => {
      const sentAt = performance.now();
      // Over HTTP, only a reservation can be refunded.
      const result = await (options.refundable
        ? this.#reserver.open(normalizeChecks(checks))
        : this.#check(checks, undefined, crypto.randomUUID()));
      if (!result.permit) return result;
      const { permit, ...decision } = result;
      const { release, refund } = this.#reserver.hold(checks, decision, permit, sentAt, isOpen);
      return options.refundable ? { ...decision, release, refund } : { ...decision, release };
    });
  }

  /**
   * Counts the cost of work that has already been done, such as the bytes of an upload. The cost is
   * counted in full, even if that takes the key beyond its limit. A charge is never denied, takes
   * no permit of a concurrency limit, and does not trigger the policy's `block_for`.
   *
   * This method takes no signal, so that your caller cannot avoid the charge by hanging up.
   *
   * @throws {@link UnavailableError} during an outage, whatever `onUnavailable` and the policy's
   *   `on_failure` say. The client never resends a charge that may have been counted. Repeat it
   *   yourself only if the error's `mayHaveCounted` is false.
   */
  async charge(policy: string, key: string, options: ChargeOptions = {}): Promise<Charge> {
    validateCall("charge", options);
    const { cost, limit } = options;
    const charges = await this.chargeAll([{ policy, key, cost, limit }]);
    return charges[0] as Charge;
  }

  /**
   * Charges up to 16 keys like {@link charge}, and returns a result for each. The charges are
   * independent of each other. After an error with `mayHaveCounted`, some of them may have been
   * counted and others not.
   */
  async chargeAll(checks: readonly Check[], ...extra: []): Promise<Charge[]> {
    validateNoExtra("chargeAll([{ policy, key, cost }, ...])", extra);
    validateChecks(checks);
    const call = { operation: "charge", checks, startedAt: performance.now() } as const;
    const decode = (response: HttpResponse) =>
      decodeCharges(decodeBody(response, 200), checks.length);
    try {
      const body = encodeBody({ checks: normalizeChecks(checks) });
      const request: HttpRequest = { method: "POST", path: "/v1/charge", body };
      const charges = await this.#reserver.track(
        this.#run(request, { decode, atMostOnce: true, isUrgent: true }),
      );
      this.#reporter.report(call, CHARGED);
      return charges;
    } catch (error) {
      this.#reporter.report(call, undefined, error);
      throw error;
    }
  }

  /**
   * Waits until a key's limits have room, and then takes the permits. The method returns only if
   * you may go ahead.
   *
   * The calls of all clients wait in one queue for each key, and the oldest call goes first. A
   * plain {@link check} does not queue, so it can overtake them. Any number of calls may wait at
   * once. If a node has no room for more, the client queues them itself. A call leaves the queue
   * when its `signal` aborts.
   *
   * During an outage, the call keeps trying. `onUnavailable` applies only once `maxWaitMs` has
   * passed.
   *
   * @throws {@link RateLimitExceededError} when `maxWaitMs` has passed, or as soon as it is clear
   *   that the turn cannot come in time.
   */
  async wait(policy: string, key: string, options: WaitOptions = {}): Promise<Decision> {
    validateCall("wait", options);
    const { cost, limit, ...waitOptions } = options;
    const result = await this.waitAll([{ policy, key, cost, limit }], waitOptions);
    return result.decisions[0] as Decision;
  }

  /**
   * Waits like {@link wait}, until all of up to 16 checks can be counted at the same moment. The
   * call holds no permits while it waits.
   *
   * @throws {@link RateLimitExceededError} when `maxWaitMs` has passed, or as soon as it is clear
   *   that the turn cannot come in time.
   */
  async waitAll(checks: readonly Check[], options: WaitAllOptions = {}): Promise<AtomicDecision> {
    validateCall("waitAll", options);
    const { maxWaitMs = MAX_WAIT_MS, signal } = options;
    const wait = () => this.#wait(checks, maxWaitMs, signal);
    const result = await this.#decide("wait", checks, options, wait);
    if (!result.allowed) throw new RateLimitExceededError(result);
    return result;
  }

  /**
   * Denies a key to all clients for a while. Call this when the API that you are calling answers
   * with a 429. Calls that are waiting keep their places in the queue. A pause never shortens an
   * earlier pause or a block.
   *
   * Without an admin token, the policy must have the setting `max_pause`, and a longer pause is cut
   * to that length. If you pass the option `limit`, the policy file's `max_inline_pause` applies
   * instead.
   *
   * @param duration How long to pause. Pass a number of milliseconds, the unchanged value of a
   *   `Retry-After` header, or a duration such as `"6m0s"`. A missing value pauses for one second.
   *   A value that cannot be read does the same, and is logged as a warning. Zero or a date in the
   *   past does nothing.
   * @returns The milliseconds that this pause lasts. The result is 0 for an `unlimited` key, which
   *   cannot be paused.
   * @throws {@link UnauthorizedError} if the token is not an admin token, and `max_pause` or
   *   `max_inline_pause` is not set.
   */
  async pause(
    policy: string,
    key: KeyRef,
    duration: number | string | null | undefined,
    options: PauseOptions = {},
  ): Promise<number> {
    validateType("pause", "duration", duration, ["number", "string", "null", "undefined"]);
    validateCall("pause", options);
    const { limit, signal } = options;
    const { literal, ...name } = nameKey(key, options.literal);
    const durationMs = pauseMs(duration, (value) => this.#reporter.unreadablePause(value));
    if (durationMs === 0) return 0;
    const path = keyPath(policy, name, limit, "/pause");
    const body = encodeBody({ duration_ms: durationMs, literal });
    const decode = (response: HttpResponse) =>
      field(decodeBody(response, 200), "paused_for_ms", "number");
    try {
      return await this.#run({ method: "POST", path, body }, { decode, signal });
    } finally {
      // The cache knows keys only by their text.
      if (name.key === undefined) this.#denials.clear();
      else this.#denials.invalidate([{ policy, key: name.key }]);
    }
  }

  /**
   * Counts an estimated `cost`, which you later replace with the real cost by calling
   * {@link Reservation.settle}. While the reservation is open, it also holds one permit of each of
   * the key's concurrency limits.
   *
   * The method returns only if the work may go ahead. To wait for that, pass `maxWaitMs`.
   *
   * If the call is aborted or times out, a node may already have opened the reservation, so the
   * client cancels it in the background. If you have passed an `id`, the client leaves the
   * reservation open, so that you can get it by repeating the call.
   *
   * @throws {@link RateLimitExceededError} if the reservation is denied.
   */
  async reserve(
    policy: string,
    key: string,
    options: CheckOptions & ReserveOptions = {},
  ): Promise<Reservation> {
    validateCall("reserve", options);
    const { cost, limit, ...reserveOptions } = options;
    return this.reserveAll([{ policy, key, cost, limit }], reserveOptions);
  }

  /**
   * Makes one reservation for up to 16 checks, like {@link reserve}. If any of the checks is
   * denied, nothing is reserved.
   *
   * @throws {@link RateLimitExceededError} if the reservation is denied.
   */
  async reserveAll(checks: readonly Check[], options: ReserveOptions = {}): Promise<Reservation> {
    validateCall("reserveAll", options);
    const operation = options.maxWaitMs === undefined ? "reserve" : "wait";
    const reserve = () => this.#reserve(checks, options);
    const result = await this.#decide(operation, checks, options, reserve);
    if (!result.allowed) throw new RateLimitExceededError(result);
    return result instanceof Reservation ? result : new Reservation(result);
  }

  /**
   * Settles a reservation like {@link Reservation.settle}, from any process.
   *
   * @param token The result of {@link Reservation.detach}.
   * @throws {@link UnknownReservationError} if the reservation is no longer open. A repeated call
   *   therefore changes nothing.
   */
  async settle(token: string, costs: number | readonly number[], ...extra: []): Promise<void> {
    validateNoExtra("settle(token, [cost, ...])", extra);
    validateType("settle", "token", token, ["string"]);
    validateCosts(costs);
    return this.#reserver.settle(token, [costs].flat());
  }

  /**
   * Cancels a reservation like {@link Reservation.cancel}, from any process.
   *
   * @param token The result of {@link Reservation.detach}.
   * @throws {@link UnknownReservationError} if the reservation is no longer open.
   */
  async cancel(token: string, ...extra: []): Promise<void> {
    validateNoExtra("cancel(token)", extra);
    validateType("cancel", "token", token, ["string"]);
    return this.#reserver.cancel(token);
  }

  /**
   * Returns how much of each limit a key has used, together with the key's tier and block. This
   * counts nothing, and needs no admin token.
   */
  async usage(policy: string, key: KeyRef, options: KeyOptions = {}): Promise<UsageReport> {
    validateCall("usage", options);
    const { limit, literal, signal } = options;
    const path = keyPath(policy, nameKey(key, literal), limit);
    const decode = (response: HttpResponse) => decodeUsage(decodeBody(response, 200));
    return this.#run({ method: "GET", path }, { decode, signal });
  }

  /**
   * Deletes a key's counts and drops its open reservations. The overrides that an admin has set
   * stay in place. This needs an admin token, unless you pass the key's inline `limit`.
   */
  async reset(policy: string, key: KeyRef, options: KeyOptions = {}): Promise<void> {
    validateCall("reset", options);
    const { limit, literal, signal } = options;
    const path = keyPath(policy, nameKey(key, literal), limit);
    await this.#changeKey({ method: "DELETE", path }, signal);
  }

  /**
   * Replaces a key's counts, for example to carry them over from another system. This needs an
   * admin token.
   *
   * @param used The number of used permits for each of the key's limits, in the order in which
   *   {@link usage} lists them. `null` leaves the count of that limit unchanged. For a concurrency
   *   limit, you must pass `null`.
   */
  async setUsage(
    policy: string,
    key: KeyRef,
    used: readonly (number | null)[],
    options: SetUsageOptions = {},
  ): Promise<void> {
    validateType("setUsage", "used", used, ["array"]);
    validateCall("setUsage", options);
    const { signal } = options;
    const { literal, ...name } = nameKey(key, options.literal);
    const body = encodeUsage(policy, used, literal);
    await this.#changeKey({ method: "PUT", path: keyPath(policy, name), body }, signal);
  }

  /**
   * Gives one key a tier, limits or a calendar of its own. Only the fields that you pass are
   * changed, and the key's usage is not reset. This needs an admin token.
   *
   * If you pass `expiresInMs`, the call changes the key's temporary override. Otherwise it changes
   * the permanent override. With `limits: "blocked"`, it sets the key's block instead.
   * {@link OverrideLayer} explains how the three combine.
   */
  async setOverride(
    policy: string,
    key: KeyRef,
    patch: OverridePatch,
    options: CallOptions = {},
  ): Promise<OverrideChange> {
    validatePatch(patch);
    validateCall("setOverride", options);
    const { signal } = options;
    const { literal, ...name } = nameKey(key, patch.literal);
    const body = encodeOverride(policy, { ...patch, literal });
    const request: HttpRequest = { method: "PATCH", path: overridePath(policy, name), body };
    const decode = (response: HttpResponse) => decodeOverrideChange(decodeBody(response, 200));
    return await this.#change(request, { decode, atMostOnce: true, signal });
  }

  /**
   * Denies all checks of a key. The key keeps its other overrides, which apply again when the block
   * ends. This needs an admin token.
   */
  async block(policy: string, key: KeyRef, options: BlockOptions = {}): Promise<void> {
    validateCall("block", options);
    const { signal, ...fields } = options;
    await this.setOverride(policy, key, { ...fields, limits: "blocked" }, { signal });
  }

  /**
   * Ends a block that was set by an admin, by the policy's `block_for` or by a pause. The key keeps
   * its other overrides. This needs an admin token.
   */
  async unblock(policy: string, key: KeyRef, options: LiteralOptions = {}): Promise<void> {
    validateCall("unblock", options);
    const { literal, signal } = options;
    return this.deleteOverride(policy, key, { layer: "block", literal, signal });
  }

  /**
   * Returns a key's topmost override, or the override that the option `layer` names. The result is
   * `undefined` if there is none. This needs a viewer or admin token.
   */
  async getOverride(
    policy: string,
    key: KeyRef,
    options: LayerOptions = {},
  ): Promise<OverrideEntry | undefined> {
    validateCall("getOverride", options);
    const { layer, literal, signal } = options;
    const path = overridePath(policy, nameKey(key, literal), layer);
    const decode = (response: HttpResponse) => decodeOverride(decodeBody(response, 200));
    try {
      return await this.#run({ method: "GET", path }, { decode, signal });
    } catch (error) {
      if (error instanceof InvalidRequestError && error.code === "no-override") return undefined;
      throw error;
    }
  }

  /**
   * Deletes the override that the option `layer` names. It is not an error if the key has no such
   * override. This needs an admin token.
   */
  async deleteOverride(policy: string, key: KeyRef, options: DeleteOverrideOptions): Promise<void> {
    validateCall("deleteOverride", options);
    const { layer, literal, signal } = options;
    const path = overridePath(policy, nameKey(key, literal), layer);
    await this.#changeKey({ method: "DELETE", path }, signal);
  }

  /**
   * Yields all stored overrides, in no particular order. A key with several overrides appears once
   * for each. This needs a viewer or admin token.
   *
   * The client fetches further pages as you iterate, and `timeoutMs` applies to each page.
   */
  async *listOverrides(options: ListOptions = {}): AsyncGenerator<OverrideEntry, void> {
    validateCall("listOverrides", options);
    const { policy, layer, signal } = options;
    const query = new URLSearchParams();
    if (policy !== undefined) query.set("policy", policy);
    if (layer !== undefined) query.set("layer", layer);
    for await (const entry of this.#list("/v1/overrides", query, "overrides", signal)) {
      yield decodeOverride(entry);
    }
  }

  /**
   * Yields the keys of a policy with their usage, in no particular order. The policy must have
   * `store_keys = true`. This needs a viewer or admin token.
   *
   * The client fetches further pages as you iterate, and `timeoutMs` applies to each page.
   */
  async *listUsage(policy: string, options: ListUsageOptions = {}): AsyncGenerator<KeyUsage, void> {
    validateType("listUsage", "policy", policy, ["string"]);
    validateCall("listUsage", options);
    const { minShare, type, signal } = options;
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

  /** Returns the cluster's current policy file. This needs a viewer or admin token. */
  async getPolicies(options: CallOptions = {}): Promise<PolicyFile> {
    validateCall("getPolicies", options);
    const { signal } = options;
    return this.#run({ method: "GET", path: "/v1/policies" }, { decode: decodePolicies, signal });
  }

  /**
   * Replaces the cluster's policy file, and returns the new version. This needs an admin token.
   *
   * @param file The new text, together with the `etag` that {@link getPolicies} has returned.
   * @throws {@link PoliciesChangedError} if somebody else has changed the policies since you read
   *   them.
   * @throws {@link InvalidRequestError} if the file is invalid. The message lists the mistakes.
   */
  async putPolicies(file: PolicyFile, options: CallOptions = {}): Promise<PolicyFile> {
    validateOptions("a policy file", file, { toml: ["string"], etag: ["string"] });
    validateCall("putPolicies", options);
    const { signal } = options;
    const { toml, etag } = file;
    const headers = { "content-type": "application/toml", "if-match": etag };
    const request: HttpRequest = { method: "PUT", path: "/v1/policies", headers, body: toml };
    return this.#change(request, { decode: decodePolicies, atMostOnce: true, signal });
  }

  /**
   * Closes the client. It first waits up to ten seconds for charges, settlements and cancellations
   * that are in flight. Calls that are waiting for their turn fail with the code `closed`, and so
   * do later calls.
   *
   * A process can exit without closing its client, because idle connections do not keep it alive.
   */
  async close(): Promise<void> {
    this.#isClosed = true;
    this.#waitQueues.close();
    await this.#reserver.close();
    this.#endpoints.close();
  }

  /** Calls {@link close} at the end of an `await using` block. */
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
    options: CallOptions,
    request: () => Promise<AtomicDecision>,
  ): Promise<AtomicDecision> {
    validateChecks(checks);
    const { signal } = options;
    const call = { operation, checks, signal, startedAt: performance.now() };
    try {
      this.#beginCall(signal);
      const decision = await request();
      this.#reporter.report(call, decision);
      return decision;
    } catch (error) {
      const decision = signal?.aborted ? undefined : this.#degrade(checks, error);
      this.#reporter.report(call, decision, error);
      if (!decision) throw error;
      return decision;
    }
  }

  async #check(
    checks: readonly Check[],
    signal?: AbortSignal,
    reservationId?: string,
  ): Promise<CheckResult> {
    const normalized = normalizeChecks(checks);
    const body = encodeBody({ checks: normalized, reservation_id: reservationId });
    const now = performance.now();
    const cached = this.#denials.get(normalized, now);
    if (cached) return cached;
    this.#endpoints.requireReachable();
    const alone: HttpRequest = { method: "POST", path: "/v1/check", body };
    const result = await this.#batcher.submit({ body, checkCount: checks.length, alone }, signal);
    this.#denials.add(normalized, result, now);
    return result;
  }

  /** Uses POST, because the key may be a secret and proxies log URLs. */
  #peek(check: Check, signal?: AbortSignal): Promise<AtomicDecision> {
    const { policy, ...fields } = normalizeChecks([check])[0] as Check;
    const path = `/v1/peek/${encodeURIComponent(policy)}`;
    const body = encodeBody(fields);
    const decode = (response: HttpResponse) => decodePeek(decodeBody(response, 200));
    return this.#run({ method: "POST", path, body }, { decode, isReadOnly: true, signal });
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
    // JSON would turn NaN or infinity into `null`, which stands for the default.
    if (!Number.isFinite(options.ttlMs ?? 0)) {
      throw new RangeError(`ttlMs must be a finite number, but is ${options.ttlMs}`);
    }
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

function decodePolicies(response: HttpResponse): PolicyFile {
  expectStatus(response, 200);
  if (!response.etag) throw new ProtocolError("the policy file has no ETag");
  return { toml: response.body, etag: response.etag };
}
