/**
 * The {@link Client}, together with the types and errors that its methods use.
 *
 * @module distributed-rate-limiter
 */

export type {
  BlockOptions,
  ChargeOptions,
  CheckOptions,
  DeleteOverrideOptions,
  KeyOptions,
  LayerOptions,
  ListOptions,
  ListUsageOptions,
  LiteralOptions,
  PauseOptions,
  PolicyFile,
  SetUsageOptions,
  WaitAllOptions,
  WaitOptions,
} from "./client.js";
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
export { KeyHash } from "./key-name.js";
export type { Limiter } from "./middleware.js";
export type { ClientOptions } from "./options.js";
export type { Logger, Outcome } from "./reporter.js";
export type { Reservation, ReserveOptions } from "./reservation.js";
export type { TlsOptions } from "./transport.js";
export type * from "./types.js";
