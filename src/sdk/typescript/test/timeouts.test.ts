// Every step of a call lies within its timeout, and a step that hangs leaves time for others.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import dns from "node:dns";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { after, type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, type ClientOptions, UnavailableError } from "distributed-rate-limiter";
import {
  listen,
  PACKAGE,
  PATIENT,
  relay,
  run,
  SILENT,
  startCluster,
  TIMEOUT_MS,
  times,
  until,
} from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const [node] = cluster.endpoints;
const { port } = new URL(node);

function connect(t: TestContext, endpoints: string[], options: ClientOptions = {}) {
  const client = new Client({ endpoints, timeoutMs: 200, ...SILENT, ...options });
  t.after(() => client.close());
  return client;
}

/** Knows the addresses of some names, and never answers for others. */
function nameServer(t: TestContext, known: Record<string, string[]> = {}) {
  type Callback = (error: null, addresses: dns.LookupAddress[]) => void;
  return t.mock.method(dns, "lookup", (host: string, _options: unknown, callback: Callback) => {
    const addresses = known[host]?.map((address) => ({ address, family: net.isIP(address) }));
    if (addresses) setImmediate(callback, null, addresses);
  });
}

/** Makes a new client's first call, at its first URL. A busy machine may need several tries. */
function succeedsInTime(
  t: TestContext,
  urls: string[],
  call: (client: Client) => Promise<unknown>,
) {
  t.mock.method(Math, "random", () => 0);
  return until(() => call(connect(t, urls)).then(Boolean, () => false));
}

test("calls share a silent lookup, so that they do not fill Node's thread pool", async (t) => {
  const lookup = nameServer(t);
  const client = connect(t, ["http://shared.test"]);
  await until(async () => {
    const calls = [client.charge("p", "k"), connect(t, ["http://shared.test"]).check("p", "k")];
    const isUnsent = { name: "UnavailableError", mayHaveCounted: false };
    await Promise.all(calls.map((call) => assert.rejects(call, isUnsent)));
    return lookup.mock.callCount() > 0;
  });
  assert.equal(lookup.mock.callCount(), 1);
});

for (const method of ["check", "charge"] as const) {
  test(`a silent lookup leaves a ${method} time for another endpoint`, async (t) => {
    nameServer(t);
    await succeedsInTime(t, ["http://silent.test", node], (client) => client[method]("load", "k"));
  });
}

test("a silent address leaves time for the next", async (t) => {
  // A listener whose queue is full ignores attempts to connect. Node would empty the queue.
  const program = `
import socket, sys
listener = socket.create_server(("127.0.0.2", ${port}), backlog=0)
queued = []
try:
    while True:
        queued.append(socket.create_connection(listener.getsockname(), timeout=0.1))
except TimeoutError:
    print(flush=True)
sys.stdin.read()`;
  const blackHole = spawn("python3", ["-c", program], { stdio: ["pipe", "pipe", "inherit"] });
  t.after(() => blackHole.stdin.end());
  await once(blackHole.stdout, "data");

  // A late timer must not make up for the default time per address.
  const defaultMs = net.getDefaultAutoSelectFamilyAttemptTimeout();
  net.setDefaultAutoSelectFamilyAttemptTimeout(60_000);
  t.after(() => net.setDefaultAutoSelectFamilyAttemptTimeout(defaultMs));

  nameServer(t, { "nodes.test": ["127.0.0.2", "127.0.0.1"] });
  await succeedsInTime(t, [`http://nodes.test:${port}`], (client) => client.check("load", "k"));
});

/** Accepts connections at `address`, on the node's port. */
async function failedNode(t: TestContext, address: string, response: string) {
  const server = net.createServer((socket) => {
    socket.on("error", () => {}).on("data", () => socket.write(response));
  });
  await once(server.listen(Number(port), address), "listening");
  t.after(() => server.close());
}

for (const [fault, scheme, response] of [
  ["frozen", "http", ""],
  ["frozen", "https", ""],
  ["cut off", "http", "HTTP/1.1 503 \r\nConnection: close\r\nContent-Length: 0\r\n\r\n"],
] as const) {
  test(`a name leads past nodes that are ${fault}, over ${scheme}`, async (t) => {
    await failedNode(t, "127.0.0.3", response);
    await failedNode(t, "127.0.0.4", response);
    nameServer(t, { "nodes.test": ["127.0.0.3", "127.0.0.4", "127.0.0.1"] });
    const client = connect(t, [`${scheme}://nodes.test:${port}`]);
    // The healthy node does not speak TLS, which shows that it was reached.
    const isReached = (error: unknown) => !(error instanceof UnavailableError);
    await until(() => client.check("load", "k").then(Boolean, isReached));
  });
}

for (const [body, expected] of [
  ["{}", 5],
  ['{"source":"degraded"}', 3],
  ['[{"status":503}]', 3],
] as const) {
  test(`only a close that reports an outage leaves the node: ${body}`, async (t) => {
    const pooled = 2;
    let requests = 0;
    const server = http.createServer(async (_, response) => {
      if (++requests > pooled) response.setHeader("connection", "close");
      await until(() => requests >= pooled);
      response.end(body);
    });
    await once(server.listen(Number(port), "127.0.0.3"), "listening");
    t.after(() => server.close());
    nameServer(t, { "nodes.test": ["127.0.0.3", "127.0.0.1"] });
    const client = connect(t, [`http://nodes.test:${port}`], PATIENT);
    const call = () => client.usage("load", "k").catch(() => {});
    await times(pooled, call);
    for (let index = 0; index < 3; index++) await call();
    assert.equal(requests, expected);
  });
}

test("a frozen address leaves time for the next", async (t) => {
  await failedNode(t, "127.0.0.3", "");
  await failedNode(t, "127.0.0.4", "");
  nameServer(t, { "nodes.test": ["127.0.0.3", "127.0.0.4", "127.0.0.1"] });
  await succeedsInTime(t, [`http://nodes.test:${port}`], async (client) => {
    await client.check("load", "k").catch(() => {}); // The client has yet to see the addresses.
    return client.check("load", "k");
  });
});

test("a name of one node gets all of the time", async (t) => {
  let target = "";
  const server = http.createServer((request, response) => {
    target = request.url ?? "";
    response.end();
  });
  const { url } = await listen(t, server);
  nameServer(t, { "node.test": ["127.0.0.1", "::1"] });
  // A node gets at most 60 s, and would get less of half of this timeout.
  const client = connect(t, [url.replace("127.0.0.1", "node.test")], { timeoutMs: 100_000 });
  for (const call of ["first", "second"]) {
    await assert.rejects(client.check("p", "k"));
    assert.match(target, /timeout_ms=60000/, call);
  }
});

test("a pooled connection that is silent takes the others with it", async (t) => {
  const service = await relay(t, node);
  const client = connect(t, [service.url], { timeoutMs: 1000 });
  await until(async () => {
    const reports = await times(8, () => client.usage("load", "k").catch(() => {}));
    return reports.every(Boolean) && service.sockets.size >= 8;
  });
  const pooled = [...service.sockets];
  for (const socket of pooled) socket.unpipe().resume();
  await assert.rejects(client.check("load", "k"), UnavailableError);
  await until(() => pooled.every((socket) => socket.destroyed));
});

for (const [title, headers, whileIdle, expected] of [
  ["is used again", "", undefined, 1],
  ["is used again within a proxy's timeout", "Keep-Alive: timeout=60\r\n", undefined, 1],
  ["is not used close to a proxy's timeout", "Keep-Alive: timeout=1\r\n", undefined, 2],
  ["is dropped if it is closed", "", (socket: net.Socket) => socket.end(), 2],
  ["is dropped if it is reset", "", (socket: net.Socket) => socket.resetAndDestroy(), 2],
  ["is dropped if it has stray bytes", "", (socket: net.Socket) => socket.write("HTTP/1.1 "), 2],
] as const) {
  test(`an idle connection ${title}`, async (t) => {
    const sockets: net.Socket[] = [];
    const server = net.createServer((socket) => {
      sockets.push(socket);
      socket.on("data", () => socket.write(`HTTP/1.1 204 \r\n${headers}\r\n`));
    });
    const { url, sockets: open } = await listen(t, server);
    const client = connect(t, [url], PATIENT);
    await client.cancel("first");
    if (whileIdle) {
      whileIdle(sockets[0] as net.Socket);
      await until(() => open.size === 0);
    }
    await sleep(10);
    await client.cancel("second");
    assert.equal(sockets.length, expected);
  });
}

test("probes of names that cannot be resolved let the process exit", async () => {
  // The lookups overlap, and each keeps the process alive until it fails, as a real one does.
  const program = `
    import dns from "node:dns";
    import { setTimeout as sleep } from "node:timers/promises";
    import { Client } from "distributed-rate-limiter";
    const failure = Object.assign(new Error("no answer"), { code: "EAI_AGAIN" });
    dns.lookup = (_host, _options, callback) => setTimeout(callback, 2000, failure);
    for (const name of ["a", "b", "c"]) {
      const client = new Client({ endpoints: ["http://" + name + ".test"] });
      await client.usage("p", "k", { signal: AbortSignal.timeout(100) }).catch(() => {});
      await sleep(900);
    }`;
  await run("node", ["--input-type=module", "--eval", program], {
    cwd: PACKAGE,
    timeout: TIMEOUT_MS,
  });
});

for (const [step, scheme, start] of [
  ["handshake", "https", "\x16\x03\x03\x3f\x7f"],
  ["head", "http", "HTTP/1.1 200 OK\r\nServer: "],
  ["body", "http", "HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n"],
] as const) {
  for (const [transport, options] of Object.entries({ "node:http": {}, fetch: { fetch } })) {
    test(`a ${step} that trickles times out with ${transport}`, async (t) => {
      let hasFinished = false;
      const server = net.createServer(async (socket) => {
        socket.resume().write(start);
        for (let i = 0; i < 6000 && socket.writable; i++) await sleep(10, socket.write("x"));
        hasFinished ||= socket.writable;
        socket.destroy();
      });
      const { url } = await listen(t, server);
      const client = connect(t, [url.replace("http", scheme)], options);
      await assert.rejects(client.check("p", "k"), UnavailableError);
      assert.ok(!hasFinished);
    });
  }
}
