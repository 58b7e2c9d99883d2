import { humanDuration } from "./duration.js";
import type { AtomicDecision } from "./types.js";

export interface ErrorDetails extends ErrorOptions {
  code: string;
  mayHaveCounted?: boolean;
}

export interface OutageDetails extends ErrorDetails {
  retryAfterMs?: number;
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
  override name = "RateLimiterError";
  /**
   * A code from the HTTP reference, such as `unknown-policy`, or one of the client's own:
   * `unreachable`, `tls-failed`, `protocol-error`, `too-many-open-files`, `reservation-expired`
   * and `closed`.
   */
  readonly code: string;
  /** Whether the request may have changed any counts. If not, a retry cannot count twice. */
  readonly mayHaveCounted: boolean;

  constructor(message: string, details: ErrorDetails) {
    super(message, details);
    this.code = details.code;
    this.mayHaveCounted = details.mayHaveCounted ?? false;
  }
}

/** A waiter's turn did not come in time. Its code is `denied`. */
export class RateLimitExceededError extends RateLimiterError {
  override name = "RateLimitExceededError";
  /** The denial, with a decision for each check. */
  readonly result: AtomicDecision;
  /** The time until the same call can succeed. */
  readonly retryAfterMs: number;

  constructor({ allowed, retryAfterMs, decisions }: AtomicDecision) {
    const policies = decisions.filter((each) => !each.allowed).map(({ policy }) => policy);
    super(`denied by ${policies.join(", ")}; retry in ${humanDuration(retryAfterMs)}`, {
      code: "denied",
    });
    this.result = { allowed, retryAfterMs, decisions };
    this.retryAfterMs = retryAfterMs;
  }
}

/** No node could be reached, or none could decide before the deadline. */
export class UnavailableError extends RateLimiterError {
  override name = "UnavailableError";
  /** Makes the default error handlers of Express and Fastify respond with 503. */
  readonly statusCode = 503;
  /** The time until a retry can succeed, or 0 if that is unknown. */
  readonly retryAfterMs: number;
  /**
   * Whether a node responded that it could not count the key, as for a policy that fails closed,
   * or this process is out of file descriptors. `onUnavailable: "allow"` does not apply then.
   */
  readonly failsClosed: boolean;

  constructor(message: string, details: OutageDetails) {
    super(message, details);
    this.retryAfterMs = details.retryAfterMs ?? 0;
    this.failsClosed = details.failsClosed ?? false;
  }
}

/** One attempt got no response from a node. Only this opens a breaker, unless it `failsClosed`. */
export class TransportError extends UnavailableError {
  readonly wasSent: boolean;

  constructor(message: string, details: OutageDetails & { wasSent: boolean }) {
    super(message, { mayHaveCounted: details.wasSent, ...details });
    this.wasSent = details.wasSent;
  }
}

/**
 * The request cannot succeed as it is: for example, its policy is unknown or its key too long. The
 * code `reservation-required` means that the key has a concurrency limit, and `invalid-argument`
 * that an override, a usage or a time to live does not suit the policy.
 */
export class InvalidRequestError extends RateLimiterError {
  override name = "InvalidRequestError";
}

/** The token is missing, wrong or insufficient, or either side rejected the TLS handshake. */
export class UnauthorizedError extends RateLimiterError {
  override name = "UnauthorizedError";
}

/** The reservation was already settled or cancelled, or has expired. */
export class UnknownReservationError extends RateLimiterError {
  override name = "UnknownReservationError";
}

/** Somebody else changed the policies after they were read. */
export class PoliciesChangedError extends RateLimiterError {
  override name = "PoliciesChangedError";
}

/** The response was not that of a rate limiter. */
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

export function closedError(mayHaveCounted: boolean): RateLimiterError {
  return new RateLimiterError("the client is closed", { code: "closed", mayHaveCounted });
}

/** Returns the error of a call that has run out of time or of nodes to try. */
export function outageError(reason: string, details: OutageDetails): UnavailableError {
  const effect = details.mayHaveCounted ? "may have been counted" : "was not counted";
  const message = `the rate limiter is unavailable, and the request ${effect} (${reason})`;
  return new UnavailableError(message, details);
}
