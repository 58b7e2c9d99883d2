export type {
  BlockOptions,
  CheckOptions,
  ClientOptions,
  KeyOptions,
  ListOptions,
  PolicyFile,
  ReserveOptions,
  WaitOptions,
} from "./client.js";
export { Client } from "./client.js";
export {
  InvalidRequestError,
  PoliciesChangedError,
  ProtocolError,
  RateLimiterError,
  UnauthorizedError,
  UnavailableError,
  UnknownReservationError,
} from "./errors.js";
export { rateLimitHeaders } from "./headers.js";
export type { Reservation } from "./reservation.js";
export type { TlsOptions } from "./transport.js";
export type * from "./types.js";
