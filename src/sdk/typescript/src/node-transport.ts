// On Node, `node:http` takes much less CPU than `fetch`, and can be given certificates.

import http from "node:http";
import https from "node:https";
import net from "node:net";
import { createSecureContext } from "node:tls";
import { ProtocolError } from "./errors.js";
import { AddressOrder, backgroundLookup, sharedLookup } from "./node-lookup.js";
import { timeoutWithGrace } from "./timers.js";
import {
  connectionError,
  MAX_CONNECTIONS,
  type TlsOptions,
  type Transport,
  timeoutError,
} from "./transport.js";

// Nodes close connections that have been idle for two minutes. Closing them first avoids a race.
const POOL = { keepAlive: true, maxFreeSockets: MAX_CONNECTIONS, timeout: 60_000 };
const MAX_TRUSTED_IDLE_MS = 1000;
/** Finds a degraded decision or an outage's error, also in a batch. Quotes in a key are escaped. */
const OUTAGE = /"source":"degraded"|"status":50[34]/;

/** By the wall clock, since the monotonic one may stand still while a process is frozen. */
const lastUsedAt = new WeakMap<object, number>();

function closeIdleConnections(agent: http.Agent, maxIdleMs = -Infinity): void {
  for (const socket of Object.values(agent.freeSockets).flat()) {
    if (!socket || Date.now() - (lastUsedAt.get(socket) ?? 0) <= maxIdleMs) continue;
    // The event takes the socket out of the pool now, and not only once it has closed.
    socket.destroy().emit("agentRemove");
  }
}

function ignore(): void {}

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
  const plainAgent = new http.Agent(POOL);
  // A resumed session would keep the identity of a certificate that has since been renewed.
  const secureAgent = new https.Agent({ ...POOL, maxCachedSessions: 0 });
  let parsed: TlsOptions[keyof TlsOptions][] | undefined;
  const getSecureAgent = () => {
    const current = [tls.ca, tls.cert, tls.key];
    if (parsed?.every((pem, index) => pem === current[index])) return secureAgent;
    // Without a shared context, Node parses the certificates again for every connection.
    const [ca, cert, key] = current.map((pem) => pem && Buffer.from(pem));
    secureAgent.options.secureContext = createSecureContext({ ca, cert, key });
    parsed = current;
    return secureAgent;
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
        const agent = isSecure ? getSecureAgent() : plainAgent;
        if (atMostOnce) closeIdleConnections(agent, MAX_TRUSTED_IDLE_MS);
        // A response may be read only after a freeze, so its time proves nothing.
        const sentAt = Date.now();
        const connectMs = connectsEarly ? timeoutMs / 2 : timeoutMs;
        const request = (isSecure ? https : http).request({
          agent,
          host: url.hostname.replace(/^\[|\]$/g, ""),
          port: url.port,
          method,
          path,
          headers,
          signal,
          ...connectOptions(addressOrder, connectMs, isProbe),
        });
        let wasSent = request.reusedSocket;
        // A socket that has been reset no longer knows its address.
        let dialed: string | undefined;
        if (!wasSent) {
          request.once("socket", (socket) => {
            // If a node responds before it has read the whole request, the write can fail after
            // Node has removed its own listener. An unhandled error would end the process.
            if (!socket.listeners("error").includes(ignore)) socket.on("error", ignore);
            if (!socket.connecting) wasSent = true;
            socket.once("connect", () => {
              dialed = socket.remoteAddress;
            });
            socket.once(isSecure ? "secureConnect" : "connect", () => {
              wasSent = true;
            });
          });
        }
        const leaveNode = (closesIdle = request.reusedSocket) => {
          addressOrder.leave(dialed ?? request.socket?.remoteAddress);
          // The other connections may lead to the same node, and would each fail a call.
          if (closesIdle) closeIdleConnections(agent);
        };
        const expire = () => {
          leaveNode();
          reject(timeoutError(wasSent ? timeoutMs + waitMs : connectMs, wasSent));
          request.destroy();
        };
        // A waiter gets no more time to connect than any other request.
        const waitOrExpire = () => {
          const restMs = timeoutMs - connectMs + waitMs;
          if (wasSent && restMs > 0) cancelTimeout = timeoutWithGrace(restMs, expire);
          else expire();
        };
        let cancelTimeout = timeoutWithGrace(connectMs, waitOrExpire, { keepsAlive: !isProbe });
        if (isProbe) request.once("socket", (socket) => socket.unref());
        const fail = (cause: NodeJS.ErrnoException) => {
          cancelTimeout();
          if (!signal?.aborted) leaveNode();
          reject(
            cause.code?.startsWith("HPE_")
              ? new ProtocolError(`${url.origin} does not speak HTTP`, { cause })
              : connectionError(url, cause, wasSent),
          );
        };
        request.on("error", fail).on("response", (response) => {
          lastUsedAt.set(response.socket, sentAt);
          dialed ??= response.socket.remoteAddress;
          let text = "";
          response.setEncoding("utf8").on("error", fail);
          response.on("data", (chunk: string) => {
            text += chunk;
          });
          response.on("end", () => {
            cancelTimeout();
            const { connection, etag, "retry-after": retryAfter } = response.headers;
            // A healthy node also closes connections, when they are old.
            if (connection === "close" && (response.statusCode === 503 || OUTAGE.test(text))) {
              leaveNode(true);
            }
            resolve({ status: response.statusCode ?? 0, etag, retryAfter, body: text });
          });
        });
        request.end(body);
      }),
    hasSeveralNodes: (url) => addressOrder.hasSeveral(url.hostname),
    close() {
      plainAgent.destroy();
      secureAgent.destroy();
    },
  };
}
