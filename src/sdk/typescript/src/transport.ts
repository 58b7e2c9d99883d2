import { humanDuration } from "./duration.js";
import {
  ProtocolError,
  type RateLimiterError,
  TransportError,
  UnauthorizedError,
} from "./errors.js";

/** For each endpoint, not counting waiters and probes. It is twice the batcher's calls in flight. */
export const MAX_CONNECTIONS = 64;

/** The codes that Node gives to OpenSSL's certificate verification errors. */
const UNTRUSTED =
  /CERT|CRL|^UNABLE_TO_|^(INVALID_(CA|PURPOSE)|PATH_LENGTH_EXCEEDED|HOSTNAME_MISMATCH|UNSPECIFIED)$/;
// These two match messages, because Node's code may be just EPROTO, and Deno has none.
const TLS_REJECTED = /SSL routines:.*alert|invalid peer certificate|received fatal alert/;
const NOT_TLS =
  /SSL routines:.*(wrong version number|packet length too long)|corrupt message of type InvalidContentType/;
/** Deno quotes the request's URL, whose query can have a key. */
const QUERY = /\?[^\s)]+/g;
/** All that workerd says about a rejected certificate, but also about an unknown host name. */
const WORKERD_OPAQUE = /^internal error/;

/** Certificates and keys in PEM format. Pass the contents of the files, not their paths. */
export interface TlsOptions {
  /** The certificate authority to trust in place of the default ones. */
  ca?: string | Uint8Array;
  /** The client's certificate, for nodes that require one. */
  cert?: string | Uint8Array;
  /** The private key that belongs to `cert`. */
  key?: string | Uint8Array;
}

export interface HttpRequest {
  method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE";
  /** Includes the query. */
  path: string;
  headers?: Record<string, string>;
  body?: string;
  /** How long the node may hold the request, on top of the timeout. */
  waitMs?: number;
  /** A probe must not keep the process alive. */
  isProbe?: boolean;
  /** The request cannot be resent, so it must avoid a connection that may have died while idle. */
  atMostOnce?: boolean;
  /** Connecting may take only half of the time, so that another endpoint can be tried. */
  connectsEarly?: boolean;
}

export interface HttpResponse {
  status: number;
  etag: string | undefined;
  retryAfter: string | undefined;
  body: string;
}

export interface Transport {
  /** Rejects with a `connectionError` if the connection fails or is aborted, or a `timeoutError`. */
  send(
    url: URL,
    request: HttpRequest,
    timeoutMs: number,
    signal?: AbortSignal,
  ): Promise<HttpResponse>;
  /** Whether the last lookup of the host has found several nodes. */
  hasSeveralNodes?(url: URL): boolean;
  close(): void;
}

/** A TLS misconfiguration is no outage: if outages are allowed, it would disable all limits. */
export function connectionError(
  url: URL,
  cause: Error & { code?: string },
  wasSent: boolean,
): RateLimiterError {
  // A failure to connect to several addresses has a code but no message.
  const message = cause.message?.replace(QUERY, "") || String(cause.code);
  const mayBeUntrusted = url.protocol === "https:" && WORKERD_OPAQUE.test(message);
  if (mayBeUntrusted || UNTRUSTED.test(cause.code ?? "") || TLS_REJECTED.test(message)) {
    const problem = `TLS with ${url.origin} failed (${message.trim()}); check the host name, the CA and the client certificate`;
    return new UnauthorizedError(problem, { code: "tls-failed", cause });
  }
  if (NOT_TLS.test(message))
    return new ProtocolError(`${url.origin} does not speak TLS`, { cause });
  if (
    cause.code === "EMFILE" ||
    cause.code === "ENFILE" ||
    message.includes("Too many open files")
  ) {
    // End users can cause this by holding connections open, so it must not fail open.
    const details = { code: "too-many-open-files", wasSent: false, failsClosed: true, cause };
    return new TransportError(`${message}; raise the limit on open files`, details);
  }
  return new TransportError(message, { code: "unreachable", wasSent, cause });
}

export function timeoutError(timeoutMs: number, wasSent: boolean): TransportError {
  return new TransportError(`no response within ${humanDuration(timeoutMs)}`, {
    code: "deadline-exceeded",
    wasSent,
  });
}
