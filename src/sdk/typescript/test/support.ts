import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { createInterface } from "node:readline";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

export const REPOSITORY = fileURLToPath(new URL("../../../../", import.meta.url));
export const PACKAGE = `${REPOSITORY}src/sdk/typescript`;
/** For whatever is expected to succeed, even on a busy machine. */
export const TIMEOUT_MS = 60_000;
/** A client with these options makes no retries because of a timeout, which could count twice. */
export const PATIENT = { timeoutMs: TIMEOUT_MS };
/**
 * The most checks that a test sends to a node together. However slow a node is, it admits this many,
 * but it may shed more; see tests/sdk/README.md.
 */
export const BURST = 128;
export const SILENT = { logger: { warn() {}, info() {} } };

export const run = promisify(execFile);

export interface Cluster {
  endpoints: [string, ...string[]];
  pids: number[];
  certs: string;
  admin_token: string;
  client_token?: string;
  control: string;
  stop(): Promise<void>;
}

export async function startCluster(...options: string[]): Promise<Cluster> {
  const child = spawn("python3", [`${REPOSITORY}tests/sdk/cluster.py`, ...options], {
    stdio: ["pipe", "pipe", "inherit"],
  });
  const exited = once(child, "exit");
  const stop = async () => {
    child.stdin.end();
    await exited;
  };
  for await (const line of createInterface(child.stdout)) return { ...JSON.parse(line), stop };
  throw new Error("the cluster did not start");
}

/** Sends a case to a cluster's `control` URL, or a step to a faulty proxy. */
export async function post(url: string, body: object) {
  const response = await fetch(url, { method: "POST", body: JSON.stringify(body) });
  if (!response.ok) assert.fail(await response.text());
  return response.json();
}

/** Listens on a free port until the test ends. */
export async function listen(t: TestContext, server: net.Server) {
  // On a busy machine, closing an idle connection can race with the next request.
  if (server instanceof http.Server) server.keepAliveTimeout = 0;
  const sockets = new Set<net.Socket>();
  server.on("connection", (socket) => {
    sockets.add(socket);
    socket.on("error", () => {}).on("close", () => sockets.delete(socket));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  return { url: `http://127.0.0.1:${(server.address() as net.AddressInfo).port}`, server, sockets };
}

/** Accepts connections and never responds. */
export function silentServer(t: TestContext) {
  return listen(
    t,
    net.createServer((socket) => socket.resume()),
  );
}

/** Relays connections to a node, recording the requests and optionally losing a response. */
export async function relay(t: TestContext, endpoint: string) {
  const state = { requests: [] as string[], nextResponse: "pass" as "pass" | "reset" | "hang" };
  const server = net.createServer((client) => {
    const node = net.connect(Number(new URL(endpoint).port), "127.0.0.1");
    client
      .on("close", () => node.destroy())
      .pipe(node)
      .on("error", () => client.destroy());
    client.on("data", (data) =>
      state.requests.push(...(`${data}`.match(/[A-Z]+ \/v1\/[^?]*/g) ?? [])),
    );
    node.on("data", (data) => {
      if (state.nextResponse === "pass") client.write(data);
      if (state.nextResponse === "reset") client.destroy();
      state.nextResponse = "pass";
    });
  });
  return Object.assign(state, await listen(t, server));
}

/** Nothing listens here: binding the port needs privileges. */
export const REFUSING = "http://127.0.0.1:2";

export async function until(condition: () => boolean | Promise<boolean>): Promise<void> {
  const deadline = performance.now() + TIMEOUT_MS;
  while (!(await condition())) {
    if (performance.now() > deadline) throw new Error(`timed out waiting for ${condition}`);
    await sleep(10);
  }
}

export function times<T>(count: number, call: (index: number) => Promise<T>): Promise<T[]> {
  return Promise.all(Array.from({ length: count }, (_, index) => call(index)));
}
