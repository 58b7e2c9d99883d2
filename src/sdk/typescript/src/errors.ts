export interface ErrorDetails extends ErrorOptions {
  code: string;
  mayHaveCounted?: boolean;
}

/** The base class of this package's errors. */
export class RateLimiterError extends Error {
  override name = "RateLimiterError";
  /**
   * A code from the HTTP reference, such as `unknown-policy`, or one of the client's own:
   * `unreachable`, `tls-failed`, `protocol-error`, `reservation-expired` and `closed`.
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

/** No node could be reached, or none could decide before the deadline. */
export class UnavailableError extends RateLimiterError {
  override name = "UnavailableError";
  /** Makes the default error handlers of Express and Fastify respond with 503. */
  readonly statusCode = 503;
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

/** Returns the error of a call that has run out of time or of nodes to try. */
export function outageError(reason: string, details: ErrorDetails): UnavailableError {
  const effect = details.mayHaveCounted ? "may have been counted" : "was not counted";
  const message = `the rate limiter is unavailable, and the request ${effect} (${reason})`;
  return new UnavailableError(message, details);
}
