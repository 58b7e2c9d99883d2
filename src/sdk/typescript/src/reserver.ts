import { IS_REQUEST_SCOPED, waitUntil } from "#runtime";
import { Attempts, type Wait } from "./attempts.js";
import { expectReleased, SETTLEMENTS } from "./batch-kinds.js";
import { Batcher, type Entry } from "./batcher.js";
import type { DenialCache } from "./denial-cache.js";
import type { Endpoints } from "./endpoints.js";
import { closedError, UnavailableError, UnknownReservationError } from "./errors.js";
import { requirePositive } from "./options.js";
import {
  type CheckResult,
  decodeAtomicDecision,
  decodeBody,
  encodeBody,
  expectNoContent,
  field,
  type Permit,
  validatePath,
} from "./protocol.js";
import type { Reporter } from "./reporter.js";
import { DEFAULT_MAX_HOLD_MS, Reservation } from "./reservation.js";
import { abortable } from "./timers.js";
import type { HttpRequest, HttpResponse } from "./transport.js";
import type { Admission, AtomicDecision, Check, ReserveOptions } from "./types.js";

/** The deadline of a request that no caller waits for, and the longest that `close` waits. */
const CLEAN_UP_TIMEOUT_MS = 10_000;

interface ReserveRequest {
  checks: readonly Check[];
  body: string;
  ttlMs: number | undefined;
  wait: Wait | undefined;
}

interface Reserved {
  decision: AtomicDecision;
  /** Is set if a reservation was opened. */
  permit?: Permit;
  /** When the renewal that confirmed a late grant was sent. */
  renewedAt?: number;
}

/** Opens and releases reservations, and finishes that work for callers that have given up. */
export class Reserver {
  readonly #endpoints: Endpoints;
  readonly #denials: DenialCache;
  readonly #reporter: Reporter;
  readonly #timeoutMs: number;
  readonly #settlements: Batcher<void>;
  readonly #tasks = new Set<Promise<unknown>>();
  #isClosed = false;

  constructor(endpoints: Endpoints, denials: DenialCache, reporter: Reporter, timeoutMs: number) {
    this.#endpoints = endpoints;
    this.#denials = denials;
    this.#reporter = reporter;
    this.#timeoutMs = timeoutMs;
    this.#settlements = new Batcher(SETTLEMENTS, endpoints, timeoutMs);
  }

  async reserve(checks: readonly Check[], options: ReserveOptions, wait?: Wait) {
    const { ttlMs, maxHoldMs = DEFAULT_MAX_HOLD_MS } = options;
    const { id, autoRenew = true, signal } = options;
    requirePositive(maxHoldMs, "maxHoldMs");
    const body = encodeBody({ checks, ttl_ms: ttlMs, id: id ?? crypto.randomUUID() });
    const request = { checks, body, ttlMs, wait };
    this.#endpoints.requireReachable(wait);

    // An application that chose the id may repeat the call, and expects the reservation to be open.
    const sentAt = performance.now();
    const { decision, permit, renewedAt } = await (id === undefined
      ? this.track(this.#openOrUndo(request, signal))
      : abortable(this.#openAndConfirm(request, signal), signal));
    if (permit === undefined) return decision;

    return new Reservation(decision, {
      ...this.#requestsFor(permit.token, checks),
      ttlMs: permit.ttlMs,
      maxHoldMs,
      confirmedAt: renewedAt ?? sentAt,
      openedAt: wait === undefined ? sentAt : performance.now(),
      autoRenew,
    });
  }

  /** Opens a reservation for {@link hold}. */
  async open(checks: readonly Check[]): Promise<CheckResult> {
    const body = encodeBody({ checks, id: crypto.randomUUID() });
    this.#endpoints.requireReachable();
    const request = { checks, body, ttlMs: undefined, wait: undefined };
    const { decision, permit } = await this.track(this.#openOrUndo(request));
    return permit ? { ...decision, permit } : decision;
  }

  /** Renews the permit that a request has taken, and returns the functions that end it. */
  hold(
    checks: readonly Check[],
    decision: AtomicDecision,
    { token, ttlMs }: Permit,
    sentAt: number,
    isInUse: () => boolean,
  ): Required<Pick<Admission, "release" | "refund">> {
    const reservation = new Reservation(decision, {
      ...this.#requestsFor(token, checks),
      ttlMs,
      maxHoldMs: Infinity,
      confirmedAt: sentAt,
      openedAt: sentAt,
      autoRenew: true,
      isInUse,
    });
    const log = (error: unknown) => this.#reporter.cleanUpFailed(error);
    let refunding: Promise<void> | undefined;
    return {
      // Closing settles at the checks' costs, so rate limits stay counted.
      release: () => refunding ?? reservation.close().catch(log),
      refund() {
        refunding ??= reservation.cancel().catch(log);
        return refunding;
      },
    };
  }

  /** `checks` are those whose cached denials become obsolete, if they are known. */
  async settle(
    token: string,
    costs: readonly number[],
    checks: readonly Check[] = [],
  ): Promise<void> {
    if (token === "") return;
    const path = `${pathOf(token)}/settle`;
    const alone: HttpRequest = { method: "POST", path, body: encodeBody({ costs }) };
    const entry = {
      body: JSON.stringify({ reservation: token, costs }),
      checkCount: costs.length,
      alone,
    };
    await this.track(this.#finish(checks, alone, entry));
  }

  async cancel(token: string, checks: readonly Check[] = []): Promise<void> {
    if (token === "") return;
    await this.track(this.#finish(checks, { method: "DELETE", path: pathOf(token) }));
  }

  /** Lets `task` finish before the client closes, or before the runtime ends the request. */
  track<T>(task: Promise<T>): Promise<T> {
    const forget = () => this.#tasks.delete(done);
    const done: Promise<unknown> = task.then(forget, forget);
    if (IS_REQUEST_SCOPED) waitUntil(done);
    else this.#tasks.add(done);
    return task;
  }

  /** Waits for the work in progress, for a bounded time. */
  async close(): Promise<void> {
    this.#isClosed = true;
    const timeout = AbortSignal.timeout(CLEAN_UP_TIMEOUT_MS);
    // One task can start another.
    while (this.#tasks.size > 0 && !timeout.aborted) {
      await abortable(Promise.all(this.#tasks), timeout).catch(() => {});
    }
  }

  #requestsFor(token: string, checks: readonly Check[]) {
    return {
      token,
      estimates: checks.map(({ cost = 1 }) => cost),
      settle: (costs: readonly number[]) => this.settle(token, costs, checks),
      cancel: () => this.cancel(token, checks),
      renew: (signal?: AbortSignal) => this.#renew(token, signal),
    };
  }

  #open(
    { checks, body, ttlMs, wait }: ReserveRequest,
    timeoutMs: number,
    signal?: AbortSignal,
  ): Promise<Reserved> {
    const request = (): HttpRequest => ({ method: "POST", path: "/v1/reservations", body });
    const decode = (response: HttpResponse) => decodeReserved(response, checks.length, ttlMs);
    const attempts = new Attempts(performance.now() + timeoutMs, wait);
    return this.#endpoints.run({ request, decode, signal }, attempts);
  }

  /**
   * A response that arrives after five minutes of waiting does not tell whether the grant is new or
   * was held up on its way. A renewal gives the time to live a known start.
   */
  async #openAndConfirm(request: ReserveRequest, signal?: AbortSignal): Promise<Reserved> {
    const sentAt = performance.now();
    const reserved = await this.#open(request, this.#timeoutMs, signal);
    const arrivedAt = performance.now();
    const { permit } = reserved;
    const isLate = permit && request.wait && arrivedAt - sentAt >= permit.ttlMs / 3;
    if (!isLate) return reserved;
    try {
      await this.#renew(permit.token, signal);
      return { ...reserved, renewedAt: arrivedAt };
    } catch {
      return reserved; // Its time to live counts from the request, and may be over.
    }
  }

  async #openOrUndo(request: ReserveRequest, signal?: AbortSignal): Promise<Reserved> {
    // Cancelling a reservation needs the response, so the request outlives its caller. Only a waiter
    // hangs up, to leave the node's queue.
    const hangUp = request.wait === undefined ? undefined : signal;
    const opening = this.#openAndConfirm(request, hangUp);
    try {
      const reserved = await abortable(opening, signal);
      if (this.#isClosed) throw closedError(true);
      return reserved;
    } catch (error) {
      this.#inBackground(this.#undo(request, opening, hangUp));
      throw error;
    }
  }

  /** Cancels a reservation that its caller never received. If this fails too, it expires. */
  async #undo(
    request: ReserveRequest,
    opening: Promise<Reserved>,
    hangUp?: AbortSignal,
  ): Promise<void> {
    const { checks } = request;
    const reserved = await opening.catch((error) => {
      const isResponseLost = error instanceof UnavailableError && error.mayHaveCounted;
      if (!isResponseLost && !hangUp?.aborted) return undefined;
      // The same id returns the reservation whose response was lost, if there is one. A waiter is
      // repeated as one with no time left, so that it overtakes nobody and starts no block.
      const now = performance.now();
      const wait = request.wait && { startedAt: now, endsAt: now };
      return this.#open({ ...request, wait }, CLEAN_UP_TIMEOUT_MS);
    });
    const path = reserved?.permit && pathOf(reserved.permit.token);
    if (path) await this.#cleanUp(checks, { method: "DELETE", path });
  }

  #renew(token: string, signal?: AbortSignal): Promise<void> {
    const request = (): HttpRequest => ({ method: "POST", path: `${pathOf(token)}/renew` });
    const attempts = new Attempts(performance.now() + this.#timeoutMs);
    return this.#endpoints.run(
      { request, decode: expectNoContent, isUrgent: true, signal },
      attempts,
    );
  }

  /**
   * Settles or cancels for a caller, who does not wait for a limiter that is known to be down. With an
   * `entry`, the request may become part of a batch.
   */
  async #finish(checks: readonly Check[], request: HttpRequest, entry?: Entry): Promise<void> {
    if (!this.#endpoints.isReachable()) {
      this.#inBackground(this.#cleanUp(checks, request));
      return;
    }
    try {
      await (entry ? this.#settlements.submit(entry) : this.#release(request, this.#timeoutMs));
    } catch (error) {
      if (error instanceof UnavailableError) this.#inBackground(this.#cleanUp(checks, request));
      throw error;
    } finally {
      this.#denials.invalidate(checks);
    }
  }

  #cleanUp(checks: readonly Check[], request: HttpRequest): Promise<void> {
    return this.#release(request, CLEAN_UP_TIMEOUT_MS).finally(() =>
      this.#denials.invalidate(checks),
    );
  }

  #release(request: HttpRequest, timeoutMs: number): Promise<void> {
    const attempts = new Attempts(performance.now() + timeoutMs);
    const decode = (response: HttpResponse) => expectReleased(response, attempts);
    return this.#endpoints.run({ request: () => request, decode, isUrgent: true }, attempts);
  }

  /** Tracks clean-up that no caller waits for, and logs it if the reservation may still be open. */
  #inBackground(cleanUp: Promise<void>): void {
    this.track(cleanUp).catch((error) => {
      if (!(error instanceof UnknownReservationError)) this.#reporter.cleanUpFailed(error);
    });
  }
}

function decodeReserved(response: HttpResponse, checkCount: number, ttlMs?: number): Reserved {
  const body = decodeBody(response, 201);
  const decision = decodeAtomicDecision(body, checkCount);
  if (body.reservation === undefined) return { decision };
  const token = field(body, "reservation", "string");
  return { decision, permit: { token, ttlMs: ttlMs ?? field(body, "ttl_ms", "number") } };
}

function pathOf(token: string): string {
  const path = `/v1/reservations/${encodeURIComponent(token)}`;
  validatePath(path);
  return path;
}
