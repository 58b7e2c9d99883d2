export type { Limiter } from "./admitter.js";
export type {
  BlockOptions,
  ChargeOptions,
  CheckOptions,
  KeyOptions,
  LayerOptions,
  ListOptions,
  ListUsageOptions,
  PauseOptions,
  PolicyFile,
  SetUsageOptions,
  WaitAllOptions,
  WaitOptions,
} from "./client.js";
export { Client } from "./client.js";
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
export type { ClientOptions } from "./options.js";
export type { Logger, Outcome } from "./reporter.js";
export type { Reservation, ReserveOptions } from "./reservation.js";
export type { TlsOptions } from "./transport.js";
export type * from "./types.js";
