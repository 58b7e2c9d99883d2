// On Node, undici's `dispatch` takes much less CPU than `fetch` or `node:http`, and can be given
// certificates.

import net from "node:net";
import { createSecureContext, type SecureContext } from "node:tls";
import { ProtocolError } from "./errors.js";
import { Connection } from "./node-connection.js";
import { AddressOrder, backgroundLookup, sharedLookup } from "./node-lookup.js";
import { timeoutWithGrace } from "./timers.js";
import {
  connectionError,
  type HttpRequest,
  type HttpResponse,
  MAX_CONNECTIONS,
  type TlsOptions,
  type Transport,
  timeoutError,
} from "./transport.js";

const MAX_TRUSTED_IDLE_MS = 1000;
/** Finds a degraded decision or an outage's error, also in a batch. Quotes in a key are escaped. */
const OUTAGE = /"source":"degraded"|"status":50[34]/;

export function createTransport(tls: TlsOptions = {}): Transport {
  return new NodeTransport(tls);
}

class NodeTransport implements Transport {
  readonly #tls: TlsOptions;
  readonly #addressOrder = new AddressOrder();
  /** By endpoint. The most recently used is last. */
  readonly #idle = new Map<URL, Connection[]>();
  readonly #busy = new Set<Connection>();
  #parsed: { pems: TlsOptions[keyof TlsOptions][]; context: SecureContext } | undefined;

  constructor(tls: TlsOptions) {
    this.#tls = tls;
  }

  send(url: URL, request: HttpRequest, timeoutMs: number, signal?: AbortSignal) {
    return new Promise<HttpResponse>((resolve, reject) => {
      const { method, path, headers, body, waitMs = 0, isProbe, atMostOnce } = request;
      const connectMs = request.connectsEarly ? timeoutMs / 2 : timeoutMs;
      const pooled = this.#takeIdle(url, atMostOnce ? MAX_TRUSTED_IDLE_MS : Infinity);
      const connection = pooled ?? this.#connect(url, connectMs, isProbe);
      this.#busy.add(connection);
      let wasSent = false;
      let hasEnded = false;

      const end = () => {
        hasEnded = true;
        cancelTimeout();
        signal?.removeEventListener("abort", abort);
        this.#busy.delete(connection);
      };
      const fail = (error: Error) => {
        end();
        if (!signal?.aborted) this.#leave(url, connection, pooled !== undefined);
        connection.close();
        reject(error);
      };
      const abort = () => fail(connectionError(url, new Error("the call was aborted"), wasSent));
      const expire = () => fail(timeoutError(wasSent ? timeoutMs + waitMs : connectMs, wasSent));
      // A waiter gets no more time to connect than any other request.
      const waitOrExpire = () => {
        const restMs = timeoutMs - connectMs + waitMs;
        if (wasSent && restMs > 0) cancelTimeout = timeoutWithGrace(restMs, expire);
        else expire();
      };
      let cancelTimeout = timeoutWithGrace(connectMs, waitOrExpire, { keepsAlive: !isProbe });
      if (signal?.aborted) return abort();
      signal?.addEventListener("abort", abort);

      let status = 0;
      let head: Buffer[] = [];
      const chunks: Buffer[] = [];
      const handler = {
        onConnect() {
          wasSent = true;
        },
        onHeaders(statusCode: number, rawHeaders: Buffer[]) {
          status = statusCode;
          head = rawHeaders;
          return true;
        },
        onData: (chunk: Buffer) => chunks.push(chunk) > 0,
        onComplete: () => {
          if (hasEnded) return;
          end();
          const text = Buffer.concat(chunks).toString();
          if (findHeader(head, "connection") !== "close") {
            this.#keep(url, connection);
          } else if (status === 503 || OUTAGE.test(text)) {
            // A healthy node also closes connections, when they are old.
            this.#leave(url, connection, true);
          }
          const retryAfter = findHeader(head, "retry-after");
          resolve({ status, etag: findHeader(head, "etag"), retryAfter, body: text });
        },
        onError(cause: Error) {
          if (!hasEnded) fail(describe(url, cause, wasSent));
        },
      };
      connection.dispatch({ method, path, headers, body }, handler);
      if (isProbe) connection.unref();
    });
  }

  hasSeveralNodes(url: URL): boolean {
    return this.#addressOrder.hasSeveral(url.hostname);
  }

  close(): void {
    for (const url of this.#idle.keys()) this.#closeIdle(url);
    for (const connection of this.#busy) connection.close();
  }

  #takeIdle(url: URL, maxIdleMs: number): Connection | undefined {
    for (;;) {
      const connection = this.#idle.get(url)?.pop();
      if (!connection) return undefined;
      if (connection.isOpen && Date.now() - connection.usedAt <= maxIdleMs) return connection;
      connection.close();
    }
  }

  #keep(url: URL, connection: Connection): void {
    const idle = this.#idle.get(url) ?? [];
    this.#idle.set(url, idle);
    connection.unref();
    if (idle.push(connection) > MAX_CONNECTIONS) idle.shift()?.close();
  }

  #closeIdle(url: URL): void {
    for (const connection of this.#idle.get(url)?.splice(0) ?? []) connection.close();
  }

  #leave(url: URL, connection: Connection, closesIdle: boolean): void {
    this.#addressOrder.leave(connection.address);
    // The other connections may lead to the same node, and would each fail a call.
    if (closesIdle) this.#closeIdle(url);
  }

  /** If a name has several addresses, one that is silent leaves half of the time for the others. */
  #connect(url: URL, timeoutMs: number, isProbe = false): Connection {
    const defaultMs = net.getDefaultAutoSelectFamilyAttemptTimeout();
    return new Connection(url, {
      lookup: this.#addressOrder.sorting(isProbe ? backgroundLookup : sharedLookup),
      autoSelectFamilyAttemptTimeout: Math.min(defaultMs, Math.ceil(timeoutMs / 2)),
      secureContext: url.protocol === "https:" ? this.#secureContext() : undefined,
    });
  }

  /** Without a shared context, Node parses the certificates again for every connection. */
  #secureContext(): SecureContext {
    const pems = [this.#tls.ca, this.#tls.cert, this.#tls.key];
    if (!this.#parsed?.pems.every((pem, index) => pem === pems[index])) {
      const [ca, cert, key] = pems.map((pem) => pem && Buffer.from(pem));
      this.#parsed = { pems, context: createSecureContext({ ca, cert, key }) };
    }
    return this.#parsed.context;
  }
}

/** `head` has names and values in turn. */
function findHeader(head: Buffer[], name: string): string | undefined {
  for (let index = 0; index < head.length; index += 2) {
    const found = head[index];
    if (found?.length === name.length && found.toString().toLowerCase() === name) {
      return head[index + 1]?.toString();
    }
  }
  return undefined;
}

function describe(url: URL, cause: Error, wasSent: boolean): Error {
  switch (cause.name) {
    case "HTTPParserError":
    case "HeadersOverflowError":
      return new ProtocolError(`${url.origin} does not speak HTTP`, { cause });
    case "InvalidArgumentError":
      // This is no outage, so it must not fail open.
      return new TypeError(`the request cannot be sent: ${cause.message}`, { cause });
    default:
      return connectionError(url, cause, wasSent);
  }
}
