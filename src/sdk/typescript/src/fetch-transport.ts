import { ProtocolError } from "./errors.js";
import { MAX_DELAY_MS, timeoutWithGrace } from "./timers.js";
import {
  connectionError,
  type HttpRequest,
  type TlsOptions,
  type Transport,
  timeoutError,
} from "./transport.js";

// `fetch` has no standard way to say that a request was never sent. These are the error codes of
// Node and Bun. Any other failure is assumed to have reached the node.
const NOT_SENT =
  /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|E(HOST|NET)UNREACH|UND_ERR_CONNECT_TIMEOUT|ConnectionRefused)$/;
/** Deno's errors have no code. A URL has no spaces, so a key in it cannot match this. */
const DENO_NOT_SENT = /: client error \(Connect\): /;

/**
 * Returns the body, with the options that keep `fetch` from resending it when a pooled connection
 * breaks. The node may have counted the request by then, and we would only learn of the second try.
 */
function sentOnce({ method, body, atMostOnce }: HttpRequest): RequestInit & { duplex?: "half" } {
  // Deno resends any request, unless its body is a stream.
  if (method !== "GET" && "Deno" in globalThis) {
    return { body: new Blob([body ?? ""]).stream(), duplex: "half" };
  }
  // Bun resends a PUT or a DELETE, unless this gives it a connection of its own.
  return atMostOnce ? { body, keepalive: false } : { body };
}

export function createTransport(tls?: TlsOptions, fetch = globalThis.fetch): Transport {
  if (tls) {
    throw new TypeError("the tls option does not apply to fetch; configure TLS in fetch itself");
  }
  return {
    async send(url, request, timeoutMs, signal) {
      const { method, path, headers, waitMs = 0 } = request;
      const totalMs = Math.min(timeoutMs + waitMs, MAX_DELAY_MS);
      const controller = new AbortController();
      const abort = () => controller.abort();
      const cancelTimeout = timeoutWithGrace(totalMs, abort);
      signal?.addEventListener("abort", abort);
      try {
        const init = { method, headers, ...sentOnce(request), signal: controller.signal };
        const response = await fetch(url.origin + path, { ...init, redirect: "manual" });
        const etag = response.headers.get("etag") ?? undefined;
        const retryAfter = response.headers.get("retry-after") ?? undefined;
        return { status: response.status, etag, retryAfter, body: await response.text() };
      } catch (error) {
        if (controller.signal.aborted) throw timeoutError(totalMs, true);
        const cause = ((error as Error).cause ?? error) as Error & { code?: string };
        if (cause.name === "HTTPParserError") {
          throw new ProtocolError(`${url.origin} does not speak HTTP`, { cause });
        }
        const isUnsent = NOT_SENT.test(cause.code ?? "") || DENO_NOT_SENT.test(cause.message);
        throw connectionError(url, cause, !isUnsent);
      } finally {
        cancelTimeout();
        signal?.removeEventListener("abort", abort);
      }
    },
    close() {},
  };
}
