/**
 * The {@link Client}, together with the types and errors that its methods use.
 *
 * @module distributed-rate-limiter
 */

export { withoutPort } from "./address.js";
export type { Admitted } from "./admitted.js";
export type { PolicyFile } from "./client.js";
export { Client } from "./client.js";
export type { ErrorDetails, OutageDetails } from "./errors.js";
export {
  InvalidRequestError,
  PoliciesChangedError,
  ProtocolError,
  RateLimitExceededError,
  RateLimiterError,
  UnauthorizedError,
  UnavailableError,
  UnknownReservationError,
} from "./errors.js";
export { rateLimitHeaders } from "./headers.js";
export { KeyHash } from "./key-hash.js";
export type { Limiter } from "./middleware.js";
export type { ClientOptions } from "./options.js";
export type { Logger, Outcome } from "./reporter.js";
export type { Reservation } from "./reservation.js";
export type { TlsOptions } from "./transport.js";
export type * from "./types.js";
