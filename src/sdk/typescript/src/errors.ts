import { answerDenial, UNAVAILABLE } from "./denial-message.js";
import { humanDuration } from "./duration.js";
import type { AtomicDecision } from "./types.js";

/** The fields of a new {@link RateLimiterError}, for example one that a test's stub throws. */
export interface ErrorDetails extends ErrorOptions {
  /** See {@link RateLimiterError.code}. */
  code: string;
  /** See {@link RateLimiterError.mayHaveCounted}. The default is false. */
  mayHaveCounted?: boolean;
}

/** The fields of a new {@link UnavailableError}. */
export interface OutageDetails extends ErrorDetails {
  /** See {@link UnavailableError.retryAfterMs}. The default is 0. */
  retryAfterMs?: number;
  /** See {@link UnavailableError.failsClosed}. The default is false. */
  failsClosed?: boolean;
}

/**
 * Makes `instanceof` recognise the errors of every copy of this package. A process has two if some
 * of its modules use `import` and others `require`.
 */
function brand(type: { prototype: object }, name: string): void {
  const mark = Symbol.for(`distributed-rate-limiter.${name}`);
  Object.defineProperty(type.prototype, mark, { value: true });
  Object.defineProperty(type, Symbol.hasInstance, {
    value(this: unknown, candidate: unknown) {
      if (this === type) return mark in Object(candidate);
      // A subclass without a mark of its own has inherited this method.
      return Function.prototype[Symbol.hasInstance].call(this, candidate);
    },
  });
}

/** The base class of this package's errors. */
export class RateLimiterError extends Error {
  /** The name of the error's class. */
  override name = "RateLimiterError";
  /**
   * Identifies the problem. Most codes come from a node, such as `unknown-policy`, and the manual
   * lists them with the errors of the HTTP API. The client adds these codes:
   *
   * - `unreachable`: The connection to a node has failed.
   * - `tls-failed`: The client or the node has rejected the other's certificate.
   * - `protocol-error`: The response did not come from a node.
   * - `client-overloaded`: The call has timed out behind other calls of this client.
   * - `too-many-open-files`: This process has run out of file descriptors.
   * - `reservation-expired`: A reservation was not renewed in time, or has reached its `maxHoldMs`.
   * - `closed`: The client has been closed.
   */
  readonly code: string;
  /**
   * Whether the request may have changed any counts despite the error. If this is false, you can
   * repeat the call without counting it twice.
   */
  readonly mayHaveCounted: boolean;

  constructor(message: string, details: ErrorDetails) {
    super(message, details);
    this.code = details.code;
    this.mayHaveCounted = details.mayHaveCounted ?? false;
  }
}

/**
 * A reservation was denied, or a call that waits did not get its turn within `maxWaitMs`. The
 * error's code is `denied`. A check returns a denied decision, and never throws this error.
 */
export class RateLimitExceededError extends RateLimiterError {
  override name = "RateLimitExceededError";
  /**
   * The status with which Express, Fastify and Hono respond if a handler throws this error. It is
   * 429, or 503 if the call was denied only because of an outage.
   */
  readonly status: 429 | 503;
  /** The same as `status`. Error handlers differ in which of the two they read. */
  readonly statusCode: 429 | 503;
  /** `Retry-After` and `Cache-Control`, which the error handlers of Express and Fastify send. */
  readonly headers: Readonly<Record<string, string>>;
  /** The denial, with a decision for each check. */
  readonly result: AtomicDecision;
  /** The milliseconds until the same call can succeed. */
  readonly retryAfterMs: number;

  constructor(denial: AtomicDecision) {
    const { allowed, retryAfterMs, decisions } = denial;
    const policies = decisions.filter((each) => !each.allowed).map(({ policy }) => policy);
    const isBlocked = decisions.some(({ permanentBlock }) => permanentBlock);
    const advice = isBlocked ? "the key is blocked" : `retry in ${humanDuration(retryAfterMs)}`;
    const { status } = answerDenial(decisions, retryAfterMs);
    const reason = status === 503 ? " because the rate limiter is unavailable" : "";
    super(`denied by ${policies.join(", ")}${reason}; ${advice}`, { code: "denied" });
    this.result = { allowed, retryAfterMs, decisions };
    this.retryAfterMs = retryAfterMs;
    this.status = status;
    this.statusCode = status;
    this.headers = rejectionHeaders(this.retryAfterMs);
  }

  /** Returns the response for your caller. Hono's default error handler sends it. */
  getResponse(): Response {
    const { status, message } = answerDenial(this.result.decisions, this.retryAfterMs);
    return new Response(message, { status, headers: this.headers });
  }
}

/**
 * There is an outage. Either no node could be reached, or no node could decide within the client's
 * `timeoutMs`. {@link ClientOptions.onUnavailable} can replace this error with a decision.
 */
export class UnavailableError extends RateLimiterError {
  override name = "UnavailableError";
  /** The status with which Express, Fastify and Hono respond if a handler throws this error. */
  readonly status = 503;
  /** The same as `status`. Error handlers differ in which of the two they read. */
  readonly statusCode = 503;
  /** `Retry-After` and `Cache-Control`, which the error handlers of Express and Fastify send. */
  readonly headers: Readonly<Record<string, string>>;
  /** The milliseconds until a retry can succeed, or 0 if that is unknown. */
  readonly retryAfterMs: number;
  /**
   * Whether the error is thrown even if the client has `onUnavailable: "allow"`.
   *
   * This is true if a node has responded that it could not count the key, as it does when the
   * counts are unavailable and the policy has `on_failure = "deny"`. It is also true if this
   * process has run out of file descriptors, or makes more calls than its connections can carry.
   */
  readonly failsClosed: boolean;

  constructor(message: string, details: OutageDetails) {
    super(message, details);
    this.retryAfterMs = details.retryAfterMs ?? 0;
    this.failsClosed = details.failsClosed ?? false;
    this.headers = rejectionHeaders(this.retryAfterMs);
  }

  /** Returns the response for your caller. Hono's default error handler sends it. */
  getResponse(): Response {
    const { status, message } = UNAVAILABLE;
    return new Response(message, { status, headers: this.headers });
  }
}

/** A node expects no failover to end its outage. Another node may succeed, if this one is cut off. */
export class LastingOutageError extends UnavailableError {}

/** One attempt got no response from a node. Only this opens a breaker, unless it `failsClosed`. */
export class TransportError extends UnavailableError {
  readonly wasSent: boolean;

  constructor(message: string, details: OutageDetails & { wasSent: boolean }) {
    super(message, { mayHaveCounted: details.wasSent, ...details });
    this.wasSent = details.wasSent;
  }
}

/**
 * The request was refused. The `code` says why, and these are the most common ones:
 *
 * - `unknown-policy`: No policy has this name.
 * - `key-empty`, `key-too-long`: The key does not have 1 to 256 bytes.
 * - `cost-above-limit`: The cost is higher than the limit, so the check could never be allowed.
 * - `inline-limits-disabled`: The option `limit` needs `allow_inline_limits` in the policy file.
 * - `reservation-required`: The key has a concurrency limit, so you must call `reserve`.
 * - `invalid-argument`: An override, a usage or a `ttlMs` does not suit the policy.
 * - `key-overloaded`: The nodes are overloaded, and this key has a large share of their load.
 * - `new-key-refused`: The key is new, and its policy has reached `max_keys` or a disk is nearly
 *   full.
 */
export class InvalidRequestError extends RateLimiterError {
  override name = "InvalidRequestError";
}

/**
 * The access token is missing or wrong, or does not permit the request. This error is also thrown
 * if the client or the node rejects the other's certificate.
 */
export class UnauthorizedError extends RateLimiterError {
  override name = "UnauthorizedError";
}

/** The reservation has already been settled or cancelled, or has expired. */
export class UnknownReservationError extends RateLimiterError {
  override name = "UnknownReservationError";
}

/**
 * {@link Client.putPolicies} has changed nothing, because somebody else has changed the policies
 * since you read them. Read them again, and repeat your edit.
 */
export class PoliciesChangedError extends RateLimiterError {
  override name = "PoliciesChangedError";
}

/**
 * The response did not come from a node. Check that the endpoints are the nodes' HTTP addresses.
 */
export class ProtocolError extends RateLimiterError {
  override name = "ProtocolError";

  constructor(problem: string, options?: ErrorOptions) {
    super(`${problem}; check that the endpoints are the HTTP addresses of rate limiter nodes`, {
      ...options,
      code: "protocol-error",
      mayHaveCounted: true,
    });
  }
}

brand(RateLimiterError, "RateLimiterError");
brand(RateLimitExceededError, "RateLimitExceededError");
brand(UnavailableError, "UnavailableError");
brand(InvalidRequestError, "InvalidRequestError");
brand(UnauthorizedError, "UnauthorizedError");
brand(UnknownReservationError, "UnknownReservationError");
brand(PoliciesChangedError, "PoliciesChangedError");
brand(ProtocolError, "ProtocolError");

function rejectionHeaders(retryAfterMs: number): Record<string, string> {
  const seconds = Math.max(1, Math.ceil(retryAfterMs / 1000));
  return { "Retry-After": String(seconds), "Cache-Control": "no-store" };
}

/** Whether `error` is a denial or an outage, and so describes its own HTTP response. */
export function hasResponse(error: unknown): error is RateLimitExceededError | UnavailableError {
  return error instanceof RateLimitExceededError || error instanceof UnavailableError;
}

export function closedError(mayHaveCounted: boolean): RateLimiterError {
  return new RateLimiterError("the client is closed", { code: "closed", mayHaveCounted });
}

/** Returns the error of a call that has run out of time or of nodes to try. */
export function outageError(reason: string, details: OutageDetails): UnavailableError {
  const effect = details.mayHaveCounted ? "may have been counted" : "was not counted";
  const message = `the rate limiter is unavailable, and the request ${effect} (${reason})`;
  return new UnavailableError(message, details);
}
