import net from "node:net";
import tls from "node:tls";
import { MAX_CONNECTIONS } from "./transport.js";

/** Nodes close connections that have been idle for two minutes. Staying well below avoids a race. */
const MAX_IDLE_MS = 60_000;
/** The same for a proxy, which may announce its own timeout. */
const IDLE_MARGIN_MS = 1000;
const TCP_KEEP_ALIVE_DELAY_MS = 1000;

export interface Connection {
  readonly socket: net.Socket;
  state: "connecting" | "busy" | "idle";
  /** The node's address, which a socket forgets when it is reset. */
  address?: string;
  /** By the wall clock, since the monotonic one may stand still while a process is frozen. */
  usedAt: number;
  /** The `Keep-Alive` header of the last response. */
  keepAlive?: string;
}

/** Keeps connections for reuse. An `http.Agent` would add a quarter to a lone check's CPU time. */
export class Pool {
  /** By endpoint. The most recently used is last. */
  readonly #idle = new Map<URL, Connection[]>();
  readonly #sockets = new Set<net.Socket>();

  /** Returns an open connection that has been idle for at most `maxIdleMs`, if there is one. */
  take(url: URL, maxIdleMs = MAX_IDLE_MS): Connection | undefined {
    const idle = this.#idle.get(url) ?? [];
    for (let connection = idle.pop(); connection; connection = idle.pop()) {
      const idleMs = Date.now() - connection.usedAt;
      if (connection.socket.writable && idleMs <= Math.min(maxIdleMs, peerIdleMs(connection))) {
        // A response may be read only after a freeze, so its time proves nothing.
        connection.usedAt = Date.now();
        connection.state = "busy";
        connection.socket.ref();
        return connection;
      }
      connection.socket.destroy();
    }
    return undefined;
  }

  /** No TLS session is resumed, which would keep the identity of a certificate since renewed. */
  connect(url: URL, options: net.TcpNetConnectOpts & tls.ConnectionOptions): Connection {
    const isSecure = url.protocol === "https:";
    const servername = net.isIP(options.host ?? "") ? undefined : options.host;
    const socket = isSecure ? tls.connect({ ...options, servername }) : net.connect(options);
    const connection: Connection = { socket, state: "connecting", usedAt: Date.now() };
    this.#sockets.add(socket);
    socket.once("close", () => this.#sockets.delete(socket));
    socket.once("connect", () => {
      connection.address = socket.remoteAddress;
      socket.setNoDelay().setKeepAlive(true, TCP_KEEP_ALIVE_DELAY_MS);
    });
    socket.once(isSecure ? "secureConnect" : "connect", () => {
      connection.state = "busy";
    });
    // `node:http` listens only during a request, and an unhandled error would end the process.
    socket.on("error", () => {});
    // Bytes that nobody has asked for would be mistaken for the next response.
    socket.on("data", () => connection.state === "idle" && socket.destroy());
    // `node:http` emits this after a response, if the connection can be used again.
    socket.on("free", () => this.#keep(url, connection));
    return connection;
  }

  closeIdle(): void {
    for (const { socket } of [...this.#idle.values()].flat()) socket.destroy();
    this.#idle.clear();
  }

  close(): void {
    for (const socket of this.#sockets) socket.destroy();
  }

  #keep(url: URL, connection: Connection): void {
    const idle = this.#idle.get(url) ?? [];
    this.#idle.set(url, idle);
    connection.state = "idle";
    connection.socket.unref();
    if (idle.push(connection) > MAX_CONNECTIONS) idle.shift()?.socket.destroy();
  }
}

function peerIdleMs({ keepAlive }: Connection): number {
  const seconds = keepAlive && /^timeout=(\d+)/.exec(keepAlive)?.[1];
  return seconds ? Number(seconds) * 1000 - IDLE_MARGIN_MS : Infinity;
}
