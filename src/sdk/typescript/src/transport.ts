import { UnavailableError } from "./errors.js";

/** Certificates and keys in PEM format. Only supported on Node. */
export interface TlsOptions {
  /** The certificate authority to trust instead of the default ones. */
  ca?: string | Uint8Array;
  /** The client certificate, for nodes that require one. */
  cert?: string | Uint8Array;
  key?: string | Uint8Array;
}

export interface HttpRequest {
  method: "GET" | "POST" | "PUT" | "DELETE";
  /** Includes the query. */
  path: string;
  headers?: Record<string, string>;
  body?: string;
}

export interface HttpResponse {
  status: number;
  etag: string | undefined;
  body: string;
}

export interface Transport {
  /** Rejects with an `UnavailableError` if the connection fails, times out or is aborted. */
  send(
    url: URL,
    request: HttpRequest,
    timeoutMs: number,
    signal?: AbortSignal,
  ): Promise<HttpResponse>;
  close(): void;
}

export function connectionError(cause: Error, wasSent: boolean): UnavailableError {
  // A failure to connect to several addresses has a code but no message.
  const message = cause.message || String((cause as { code?: string }).code);
  const code = wasSent ? "answer-lost" : "unreachable";
  return new UnavailableError(message, { code, mayHaveCounted: wasSent, cause });
}

export function timeoutError(timeoutMs: number, wasSent: boolean): UnavailableError {
  return new UnavailableError(`no response within ${Math.round(timeoutMs)} ms`, {
    code: "deadline-exceeded",
    mayHaveCounted: wasSent,
  });
}
