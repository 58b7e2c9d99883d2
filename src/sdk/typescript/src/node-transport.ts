// On Node, `node:http` takes much less CPU than `fetch`, and can be given certificates.

import http from "node:http";
import https from "node:https";
import net from "node:net";
import { createSecureContext, type SecureContext } from "node:tls";
import { ProtocolError } from "./errors.js";
import { AddressOrder, backgroundLookup, sharedLookup } from "./node-lookup.js";
import { type Connection, Pool } from "./node-pool.js";
import { timeoutWithGrace } from "./timers.js";
import { connectionError, type TlsOptions, type Transport, timeoutError } from "./transport.js";

const MAX_TRUSTED_IDLE_MS = 1000;
/** Finds a degraded decision or an outage's error, also in a batch. Quotes in a key are escaped. */
const OUTAGE = /"source":"degraded"|"status":50[34]/;

/** If a name has several addresses, one that is silent leaves half of the time for the others. */
function connectOptions(order: AddressOrder, timeoutMs: number, isProbe = false) {
  const defaultMs = net.getDefaultAutoSelectFamilyAttemptTimeout();
  return {
    lookup: order.sorting(isProbe ? backgroundLookup : sharedLookup),
    autoSelectFamilyAttemptTimeout: Math.min(defaultMs, Math.ceil(timeoutMs / 2)),
  };
}

export function createTransport(tls: TlsOptions = {}): Transport {
  const addressOrder = new AddressOrder();
  const pool = new Pool();
  let parsed: { pems: TlsOptions[keyof TlsOptions][]; context: SecureContext } | undefined;
  // Without a shared context, Node parses the certificates again for every connection.
  const getSecureContext = () => {
    const pems = [tls.ca, tls.cert, tls.key];
    if (!parsed?.pems.every((pem, index) => pem === pems[index])) {
      const [ca, cert, key] = pems.map((pem) => pem && Buffer.from(pem));
      parsed = { pems, context: createSecureContext({ ca, cert, key }) };
    }
    return parsed.context;
  };
  return {
    send: (
      url,
      { method, path, headers, body, waitMs = 0, isProbe, atMostOnce, connectsEarly },
      timeoutMs,
      signal,
    ) =>
      new Promise((resolve, reject) => {
        const isSecure = url.protocol === "https:";
        const host = url.hostname.replace(/^\[|\]$/g, "");
        const port = Number(url.port || (isSecure ? 443 : 80));
        const secureContext = isSecure ? getSecureContext() : undefined;
        const connectMs = connectsEarly ? timeoutMs / 2 : timeoutMs;
        // These stay unset if a library that intercepts requests brings its own connection.
        let pooled: Connection | undefined;
        let connection: Connection | undefined;
        const createConnection = () => {
          pooled = pool.take(url, atMostOnce ? MAX_TRUSTED_IDLE_MS : undefined);
          connection =
            pooled ??
            pool.connect(url, {
              host,
              port,
              secureContext,
              ...connectOptions(addressOrder, connectMs, isProbe),
            });
          return isProbe ? connection.socket.unref() : connection.socket;
        };
        const request = (isSecure ? https : http).request({
          createConnection,
          host,
          port,
          secureContext,
          method,
          path,
          headers: { host: url.host, connection: "keep-alive", ...headers },
          signal,
        } as https.RequestOptions);
        const wasSent = () => connection?.state !== "connecting";
        const leaveNode = (closesIdle = pooled !== undefined) => {
          addressOrder.leave(connection?.address);
          // The other connections may lead to the same node, and would each fail a call.
          if (closesIdle) pool.closeIdle();
        };
        const expire = () => {
          leaveNode();
          reject(timeoutError(wasSent() ? timeoutMs + waitMs : connectMs, wasSent()));
          request.destroy();
        };
        // A waiter gets no more time to connect than any other request.
        const waitOrExpire = () => {
          const restMs = timeoutMs - connectMs + waitMs;
          if (wasSent() && restMs > 0) cancelTimeout = timeoutWithGrace(restMs, expire);
          else expire();
        };
        let cancelTimeout = timeoutWithGrace(connectMs, waitOrExpire, { keepsAlive: !isProbe });
        const fail = (cause: NodeJS.ErrnoException) => {
          cancelTimeout();
          if (!signal?.aborted) leaveNode();
          reject(
            cause.code?.startsWith("HPE_")
              ? new ProtocolError(`${url.origin} does not speak HTTP`, { cause })
              : connectionError(url, cause, wasSent()),
          );
        };
        request.on("error", fail).on("response", (response) => {
          if (connection) connection.keepAlive = response.headers["keep-alive"]?.toString();
          let text = "";
          response.setEncoding("utf8").on("error", fail);
          response.on("data", (chunk: string) => {
            text += chunk;
          });
          response.on("end", () => {
            cancelTimeout();
            const { etag, "retry-after": retryAfter } = response.headers;
            // A healthy node also closes connections, when they are old.
            const isClosing = response.headers.connection === "close";
            if (isClosing && (response.statusCode === 503 || OUTAGE.test(text))) leaveNode(true);
            resolve({ status: response.statusCode ?? 0, etag, retryAfter, body: text });
          });
        });
        request.end(body);
      }),
    hasSeveralNodes: (url) => addressOrder.hasSeveral(url.hostname),
    close: () => pool.close(),
  };
}
