import net from "node:net";
import { setImmediate } from "node:timers";
import tls from "node:tls";
import type { buildConnector, Dispatcher } from "undici";
// The package's main module would replace the dispatcher of the application's own `fetch`.
import Client from "undici/lib/dispatcher/client.js";

/** Nodes close connections that have been idle for two minutes. Closing them first avoids a race. */
const MAX_IDLE_MS = 60_000;
const TCP_KEEP_ALIVE_DELAY_MS = 1000;

// A copy, since an application's tests may install fake timers later.
const realSetImmediate = setImmediate;

export interface ConnectOptions {
  lookup: net.LookupFunction;
  autoSelectFamilyAttemptTimeout: number;
  /** Is set for HTTPS. No session is resumed, which would keep the identity of an old certificate. */
  secureContext: tls.SecureContext | undefined;
}

/**
 * One connection, for one request at a time. undici's own pool does not tell which connection a
 * request has used, and cannot close only those that are idle.
 */
export class Connection {
  /** By the wall clock, since the monotonic one may stand still while a process is frozen. */
  usedAt = 0;
  /** The node's address, which a socket forgets when it is reset. */
  address: string | undefined;
  readonly #client: Client;
  #socket: net.Socket | undefined;
  /** That of the latest request. It must ignore any error after its request has ended. */
  #handler: Dispatcher.DispatchHandlers | undefined;

  constructor(url: URL, options: ConnectOptions) {
    this.#client = new Client(url.origin, {
      connect: (_, callback) => this.#connect(url, options, callback),
      keepAliveTimeout: MAX_IDLE_MS,
      keepAliveMaxTimeout: MAX_IDLE_MS,
      // Each request has one timeout for all of its steps.
      headersTimeout: 0,
      bodyTimeout: 0,
    });
  }

  get isOpen(): boolean {
    return this.#socket?.destroyed === false;
  }

  dispatch(request: Dispatcher.DispatchOptions, handler: Dispatcher.DispatchHandlers): void {
    // A response may be read only after a freeze, so its time proves nothing.
    this.usedAt = Date.now();
    this.#handler = handler;
    this.#socket?.ref();
    // undici waits for the global `setImmediate` before it reuses a socket. A fake one never fires.
    const installed = globalThis.setImmediate;
    if (installed !== realSetImmediate) globalThis.setImmediate = realSetImmediate;
    try {
      this.#client.dispatch(request, handler);
    } finally {
      if (installed !== realSetImmediate) globalThis.setImmediate = installed;
    }
  }

  /** Lets the process exit although the connection is open, until the next request. */
  unref(): void {
    this.#socket?.unref();
  }

  close(): void {
    this.#client.destroy(null, () => {});
    this.#socket?.destroy(); // It may still be connecting.
  }

  #connect(url: URL, options: ConnectOptions, callback: buildConnector.Callback): void {
    const host = url.hostname.replace(/^\[|\]$/g, "");
    const isSecure = url.protocol === "https:";
    const target = { ...options, host, port: Number(url.port || (isSecure ? 443 : 80)) };
    const socket = isSecure
      ? tls.connect({ ...target, servername: net.isIP(host) ? undefined : host })
      : net.connect(target);
    this.#socket = socket;
    socket.setNoDelay().setKeepAlive(true, TCP_KEEP_ALIVE_DELAY_MS);
    socket.once("connect", () => {
      this.address = socket.remoteAddress;
    });
    // undici would report the end of the stream in place of the error before it, such as a rejected
    // certificate. It also misses both while it loads its parser.
    socket.on("error", (error) => this.#handler?.onError?.(error));
    socket.once("close", () => this.#handler?.onError?.(new Error("the connection was closed")));
    socket.once(isSecure ? "secureConnect" : "connect", () => callback(null, socket));
  }
}
