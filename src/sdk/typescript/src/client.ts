import { createTransport } from "#transport";
import { Batcher } from "./batcher.js";
import { DenialCache } from "./denial-cache.js";
import { Endpoints, type Operation } from "./endpoints.js";
import {
  InvalidRequestError,
  ProtocolError,
  UnavailableError,
  UnknownReservationError,
} from "./errors.js";
import { createTransport as createFetchTransport } from "./fetch-transport.js";
import {
  decodeAtomicDecision,
  decodeBody,
  decodeOverride,
  decodeOverridePage,
  decodeUsage,
  encodeBody,
  encodeOverride,
  encodeUsage,
  expectStatus,
  field,
  normalizeChecks,
} from "./protocol.js";
import { Reservation } from "./reservation.js";
import { sleep } from "./timers.js";
import type { HttpRequest, HttpResponse, TlsOptions } from "./transport.js";
import type {
  AtomicDecision,
  CallOptions,
  Check,
  Decision,
  Override,
  OverrideEntry,
  Usage,
} from "./types.js";

const DEFAULT_TTL_MS = 60_000;
const DEGRADED_RETRY_AFTER_MS = 1000;

export interface ClientOptions {
  /** The HTTP addresses of some or all nodes, such as `http://127.0.0.1:7480`. */
  endpoints: readonly string[];
  /** The bearer token, if the nodes require one. */
  token?: string;
  tls?: TlsOptions;
  /** The deadline of each call, including retries. The default of 3000 outlasts a failover. */
  timeoutMs?: number;
  /**
   * What checks and reservations do during an outage: reject with an `UnavailableError` (the
   * default), or return a decision whose source is `degraded`.
   */
  onUnavailable?: "throw" | "allow" | "deny";
  /** The number of denials to remember, each for up to a second. Defaults to 10,000; 0 disables. */
  denialCacheSize?: number;
  /** Replaces the default transport, which is `node:http` on Node and `fetch` elsewhere. */
  fetch?: typeof fetch;
}

export type CheckOptions = CallOptions & Pick<Check, "cost" | "limit">;
export type KeyOptions = CallOptions & Pick<Check, "limit">;
export type BlockOptions = CallOptions & Pick<Override, "expiresInMs">;

export interface ListOptions extends CallOptions {
  /** Lists only the overrides of this policy. */
  policy?: string;
}

export interface WaitOptions extends CheckOptions {
  /** The longest time to wait for permits. By default there is no limit. */
  maxWaitMs?: number;
}

export interface ReserveOptions extends CallOptions {
  /**
   * How long the reservation stays open without renewal. Defaults to a minute; at most a day,
   * or the policy's `max_ttl`.
   */
  ttlMs?: number;
  /** Repeating a request with the same id returns the same open reservation. Random by default. */
  id?: string;
  /** Whether to renew at a third of the time to live. Defaults to true. */
  autoRenew?: boolean;
}

/** The cluster's policy file. */
export interface PolicyFile {
  toml: string;
  /** Identifies the version that was read. */
  etag: string;
}

/** A client of a rate limiter cluster. Create one and share it: concurrent checks are batched. */
export class Client implements Disposable {
  readonly #endpoints: Endpoints;
  readonly #batcher: Batcher;
  readonly #denials: DenialCache;
  readonly #timeoutMs: number;
  readonly #onUnavailable: ClientOptions["onUnavailable"];

  constructor(options: ClientOptions) {
    const { tls, fetch, timeoutMs = 3000, onUnavailable = "throw" } = options;
    if (!(timeoutMs > 0 && timeoutMs < 2 ** 31)) {
      throw new RangeError(`timeoutMs must be positive and below 2^31, but is ${timeoutMs}`);
    }
    if (!["throw", "allow", "deny"].includes(onUnavailable)) {
      throw new TypeError(
        `onUnavailable must be "throw", "allow" or "deny", not "${onUnavailable}"`,
      );
    }
    const transport = fetch ? createFetchTransport(tls, fetch) : createTransport(tls);
    this.#endpoints = new Endpoints(options.endpoints, transport, options.token);
    this.#batcher = new Batcher(this.#endpoints, timeoutMs);
    this.#denials = new DenialCache(options.denialCacheSize ?? 10_000);
    this.#timeoutMs = timeoutMs;
    this.#onUnavailable = onUnavailable;
  }

  /** Counts a request against a policy if it is within the limit. A denial is not an error. */
  async check(policy: string, key: string, options: CheckOptions = {}): Promise<Decision> {
    const { cost, limit } = options;
    const { decisions } = await this.checkAll([{ policy, key, cost, limit }], options);
    return decisions[0] as Decision;
  }

  /** Counts all of up to 16 checks, or none if any is denied. */
  async checkAll(checks: readonly Check[], { signal }: CallOptions = {}): Promise<AtomicDecision> {
    signal?.throwIfAborted();
    const body = encodeBody({ checks: normalizeChecks(checks) });
    const now = performance.now();
    const cached = this.#denials.get(body, now);
    if (cached) return cached;
    try {
      const result = await this.#batcher.submit(body, checks.length, signal);
      this.#denials.add(body, result, now);
      return result;
    } catch (error) {
      return this.#degrade(checks, error);
    }
  }

  /**
   * Repeats a check until it is allowed. Returns the denial at once if the key is blocked, or if
   * the retry time lies beyond `maxWaitMs`.
   */
  async wait(policy: string, key: string, options: WaitOptions = {}): Promise<Decision> {
    const deadline = performance.now() + (options.maxWaitMs ?? Number.POSITIVE_INFINITY);
    for (;;) {
      const decision = await this.check(policy, key, options);
      const { allowed, source, retryAfterMs } = decision;
      const slackMs = deadline - performance.now() - retryAfterMs;
      if (allowed || source === "blocked" || slackMs < 0) return decision;
      const maxJitterMs = Math.min(10 + retryAfterMs / 10, 1000, slackMs);
      await sleep(retryAfterMs + Math.random() * maxJitterMs, options.signal);
    }
  }

  /**
   * Counts an estimated cost, to be replaced by the real one, and holds one permit of each
   * concurrency limit. Test the result's `allowed`.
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
    const { ttlMs = DEFAULT_TTL_MS, id = crypto.randomUUID(), autoRenew = true, signal } = options;
    const estimated = normalizeChecks(checks);
    const body = encodeBody({ checks: estimated, ttl_ms: ttlMs, id });
    const sentAt = performance.now();
    const decode = (response: HttpResponse) => {
      const result = decodeBody(response, 201);
      const decision = decodeAtomicDecision(result, checks.length);
      if (result.reservation === undefined) return new Reservation(decision);
      const path = `/v1/reservations/${encodeURIComponent(field(result, "reservation", "string"))}`;
      return new Reservation(decision, {
        estimates: estimated.map((check) => check.cost),
        ttlMs,
        sentAt,
        autoRenew,
        settle: (costs, signal) =>
          this.#release(
            { method: "POST", path: `${path}/settle`, body: JSON.stringify({ costs }) },
            signal,
          ),
        cancel: (signal) => this.#release({ method: "DELETE", path }, signal),
        renew: (signal) =>
          this.#run({ method: "POST", path: `${path}/renew` }, { decode: expectNoContent, signal }),
      });
    };
    try {
      return await this.#run(
        { method: "POST", path: "/v1/reservations", body },
        { decode, signal },
      );
    } catch (error) {
      return new Reservation(this.#degrade(checks, error));
    }
  }

  /** Returns the usage of each of a key's limits, without counting anything. */
  async usage(policy: string, key: string, { limit, signal }: KeyOptions = {}): Promise<Usage[]> {
    const decode = (response: HttpResponse) => decodeUsage(decodeBody(response, 200));
    return this.#run({ method: "GET", path: keyPath(policy, key, limit) }, { decode, signal });
  }

  /** Clears a key's counts. Needs an admin token. */
  async reset(policy: string, key: string, { limit, signal }: KeyOptions = {}): Promise<void> {
    await this.#changeKey({ method: "DELETE", path: keyPath(policy, key, limit) }, signal);
  }

  /**
   * Replaces the usage of each of a key's limits. `null` leaves a limit as it is, and is required
   * for a concurrency limit. Needs an admin token.
   */
  async setUsage(
    policy: string,
    key: string,
    used: readonly (number | null)[],
    { signal }: CallOptions = {},
  ): Promise<void> {
    const body = encodeUsage(policy, used);
    await this.#changeKey({ method: "PUT", path: keyPath(policy, key), body }, signal);
  }

  /** Replaces a key's override. The key keeps its usage. Needs an admin token. */
  async setOverride(
    policy: string,
    key: string,
    override: Override,
    { signal }: CallOptions = {},
  ): Promise<void> {
    const body = encodeOverride(policy, override);
    await this.#changeKey({ method: "PUT", path: overridePath(policy, key), body }, signal);
  }

  /** Replaces a key's override with one that denies everything. Needs an admin token. */
  block(policy: string, key: string, { expiresInMs, signal }: BlockOptions = {}): Promise<void> {
    return this.setOverride(policy, key, { limits: "blocked", expiresInMs }, { signal });
  }

  /** Returns a key's override, if it has one. Needs an admin token. */
  async getOverride(
    policy: string,
    key: string,
    { signal }: CallOptions = {},
  ): Promise<OverrideEntry | undefined> {
    const decode = (response: HttpResponse) => decodeOverride(decodeBody(response, 200));
    try {
      return await this.#run(
        { method: "GET", path: overridePath(policy, key) },
        { decode, signal },
      );
    } catch (error) {
      if (error instanceof InvalidRequestError && error.code === "no-override") return undefined;
      throw error;
    }
  }

  /** Removes a key's override or block, if it has one. Needs an admin token. */
  async deleteOverride(policy: string, key: string, { signal }: CallOptions = {}): Promise<void> {
    await this.#changeKey({ method: "DELETE", path: overridePath(policy, key) }, signal);
  }

  /** Yields the overrides in no order. The timeout applies to each page. Needs an admin token. */
  async *listOverrides({ policy, signal }: ListOptions = {}): AsyncGenerator<OverrideEntry, void> {
    const decode = (response: HttpResponse) => decodeOverridePage(decodeBody(response, 200));
    const query = new URLSearchParams(policy === undefined ? {} : { policy });
    for (;;) {
      const path = query.toString() ? `/v1/overrides?${query}` : "/v1/overrides";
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

  /** Closes the connections; further calls fail. Idle connections do not keep a process alive. */
  close(): void {
    this.#endpoints.close();
    this.#denials.clear();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  #run<T>(request: HttpRequest, operation: Omit<Operation<T>, "request">): Promise<T> {
    const deadline = performance.now() + this.#timeoutMs;
    return this.#endpoints.run({ ...operation, request: () => request }, deadline);
  }

  /** Runs a request that may make cached denials obsolete. */
  #change<T>(request: HttpRequest, operation: Omit<Operation<T>, "request">): Promise<T> {
    return this.#run(request, operation).finally(() => this.#denials.clear());
  }

  /** Resending such a request could undo somebody else's later change. */
  #changeKey(request: HttpRequest, signal?: AbortSignal): Promise<void> {
    return this.#change(request, { decode: expectNoContent, atMostOnce: true, signal });
  }

  /** Settles or cancels a reservation. */
  async #release(request: HttpRequest, signal?: AbortSignal): Promise<void> {
    let mayBeDone = false;
    const onOutage = (error: UnavailableError) => {
      mayBeDone ||= error.mayHaveCounted;
    };
    try {
      await this.#change(request, { decode: expectNoContent, onOutage, signal });
    } catch (error) {
      if (!(mayBeDone && error instanceof UnknownReservationError)) throw error;
    }
  }

  /** Applies `onUnavailable` to an outage, and rethrows any other error. */
  #degrade(checks: readonly Check[], error: unknown): AtomicDecision {
    if (this.#onUnavailable === "throw" || !(error instanceof UnavailableError)) throw error;
    const allowed = this.#onUnavailable === "allow";
    const retryAfterMs = allowed ? 0 : DEGRADED_RETRY_AFTER_MS;
    const decisions = checks.map(
      ({ policy }): Decision => ({
        policy,
        allowed,
        limit: 0,
        windowMs: 0,
        remaining: 0,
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
function keyPath(policy: string, key: string, limits: Check["limit"] = []): string {
  const query = new URLSearchParams({ key });
  for (const limit of [limits].flat()) query.append("limit", limit);
  return `/v1/keys/${encodeURIComponent(policy)}?${query}`;
}

function overridePath(policy: string, key: string): string {
  return `/v1/overrides/${encodeURIComponent(policy)}?${new URLSearchParams({ key })}`;
}

function expectNoContent(response: HttpResponse): void {
  expectStatus(response, 204);
}

function decodePolicies(response: HttpResponse): PolicyFile {
  expectStatus(response, 200);
  if (!response.etag) throw new ProtocolError("the policy file has no ETag");
  return { toml: response.body, etag: response.etag };
}
