import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { readFileSync } from "node:fs";
import net from "node:net";
import { after, describe, test } from "node:test";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import {
  type Check,
  Client,
  type ClientOptions,
  InvalidRequestError,
  PoliciesChangedError,
  ProtocolError,
  RateLimiterError,
  rateLimitHeaders,
  UnauthorizedError,
  UnknownReservationError,
} from "distributed-rate-limiter";
import {
  listen,
  PACKAGE,
  PATIENT,
  REFUSING,
  relay,
  run,
  SILENT,
  silentServer,
  startCluster,
  times,
  until,
} from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const [node] = cluster.endpoints;

function connect(endpoint = node, options: Partial<ClientOptions> = {}): Client {
  return new Client({
    endpoints: [endpoint],
    token: cluster.admin_token,
    ...PATIENT,
    ...SILENT,
    ...options,
  });
}

test("usage is listed and filtered", async () => {
  const client = connect();
  const list = async (...args: Parameters<Client["listUsage"]>) => {
    const entries = [];
    for await (const { limits, ...entry } of client.listUsage(...args)) {
      entries.push({ ...entry, used: limits.map(({ used }) => used) });
    }
    return entries;
  };
  await client.check("listed", "a", { cost: 9 });
  const expected = { policy: "listed", key: "a", share: 0.9, used: [9, 9] };
  assert.deepEqual(await list("listed", { minShare: 0.8 }), [expected]);
  assert.deepEqual(await list("listed", { minShare: 0.8, type: "token_bucket" }), []);
  await assert.rejects(list("api"), /store_keys/);

  await client.setOverride("listed", "a", { tier: "pro" });
  assert.equal((await list("listed"))[0]?.tier, "pro");
  await client.deleteOverride("listed", "a", { layer: "permanent" });
});

test("usage has the tier and the end of a quota's period, until a downgrade", async () => {
  const client = connect();
  await client.setOverride("plans", "downgraded", { tier: "monthly" });
  const upgraded = await client.usage("plans", "downgraded");
  assert.equal(upgraded.tier, "monthly");
  assert.match(upgraded.limits[0]?.definition ?? "", /^\d+\/calendar-month$/);
  assert.match(upgraded.limits[0]?.resetsAt?.toISOString() ?? "", /-01T00:00:00.000Z$/);

  await client.setOverride("plans", "downgraded", { tier: null });
  const { tier, limits } = await client.usage("plans", "downgraded");
  assert.deepEqual([tier, limits[0]?.limit, limits[0]?.resetsAt], [undefined, 2, undefined]);
});

test("a downgrade keeps the key's other settings", async () => {
  const client = connect();
  await client.setOverride("plans", "billed", { tier: "monthly", resetDay: 15 });
  const { override } = await client.setOverride("plans", "billed", { tier: null });
  assert.deepEqual([override?.tier, override?.resetDay], [undefined, 15]);
});

const TLS_FAILED = { name: UnauthorizedError.name, code: "tls-failed", mayHaveCounted: false };

const client = connect();
const used = async (policy: string, key: string) =>
  (await client.usage(policy, key)).limits[0]?.used;

/** Repeats a check that a busy node has shed, and so has not counted. */
async function checkHotKey(client: Client, policy: string, key: string) {
  for (;;) {
    try {
      return await client.check(policy, key);
    } catch (error) {
      if (!(error instanceof RateLimiterError && error.code === "key-overloaded")) throw error;
    }
    await sleep(1000);
  }
}

describe("batching", () => {
  test("calls of one turn share requests, within the node's limits", async (t) => {
    const tap = await relay(t, node);
    const batching = connect(tap.url);
    // A node accepts batches of up to 1,024.
    const decisions = await times(1100, () => checkHotKey(batching, "tokens", "batched"));
    assert.equal(decisions.filter((decision) => decision.allowed).length, 1000);
    assert.equal(tap.requests[0], "POST /v1/batch");
    assert.ok(tap.requests.length < 100, `${tap.requests.length} requests`);
  });

  test("an invalid call fails alone", async () => {
    const keys = ["first", "k".repeat(257), "\ud800", "second", "k".repeat(2 ** 16), "third"];
    const results = await Promise.allSettled(keys.map((key) => client.check("api", key)));
    const outcomes = results.map((r) =>
      r.status === "fulfilled" ? r.value.allowed : r.reason.name,
    );
    const invalid = InvalidRequestError.name;
    assert.deepEqual(outcomes, [true, invalid, invalid, true, invalid, true]);
  });

  test("a request that hangs does not block later calls", async (t) => {
    const tap = await relay(t, node);
    const batching = connect(tap.url);
    const controller = new AbortController();
    tap.nextResponse = "hang";
    const stuck = batching.check("api", "stuck", controller);
    await until(() => tap.nextResponse === "pass");
    assert.ok((await batching.check("api", "later")).allowed);
    controller.abort();
    await assert.rejects(stuck, { name: "AbortError" });
  });

  test("cancelling a call leaves the others of its batch alone", async () => {
    const [cancelled, kept] = [new AbortController(), new AbortController()];
    const doomed = assert.rejects(client.check("api", "siblings", cancelled), {
      name: "AbortError",
    });
    const sibling = client.check("api", "siblings", kept);
    await setImmediate(); // The batch is now in flight.
    cancelled.abort();
    await doomed;
    assert.ok((await sibling).allowed);
    assert.equal(getEventListeners(kept.signal, "abort").length, 0);
  });
});

for (const [transport, options] of [
  ["node:http", {}],
  ["fetch", { fetch }],
] as const) {
  describe(`over ${transport}`, () => {
    test("cancelled calls leave no request, timer or listener", async (t) => {
      const busy = new Set<net.Socket>();
      const server = net.createServer((socket) => {
        socket.on("data", () => busy.add(socket)).on("close", () => busy.delete(socket));
      });
      const hanging = connect((await listen(t, server)).url, {
        ...options,
        onUnavailable: "allow",
      });
      const timers = () => process.getActiveResourcesInfo().filter((r) => r === "Timeout").length;
      const timersBefore = timers();
      const controller = new AbortController();
      const { signal } = controller;
      const calls = Promise.allSettled([
        ...["a", "b", "c"].map((key) => hanging.check("api", key, { signal })),
        hanging.reserve("api", "d", { signal, id: "not-cleaned-up" }),
        hanging.usage("api", "e", { signal }),
      ]);
      await until(() => busy.size >= 3);
      const reason = new Error("the caller left");
      controller.abort(reason);
      for (const result of await calls) assert.deepEqual(result, { status: "rejected", reason });
      await until(() => busy.size === 0 && timers() <= timersBefore);
      assert.equal(getEventListeners(signal, "abort").length, 0);
    });

    test("garbage is a protocol error, even if outages are allowed", async (t) => {
      const http = (body: string) =>
        `HTTP/1.1 200 OK\r\ncontent-length: ${body.length}\r\n\r\n${body}`;
      const bodies = ["<html>", "null", "{}", '{"allowed":true,"retry_after_ms":0,"decisions":[]}'];
      for (const garbage of ["SSH-2.0\r\n", ...bodies.map(http)]) {
        const server = net.createServer((socket) => socket.on("data", () => socket.end(garbage)));
        const confused = connect((await listen(t, server)).url, {
          ...options,
          onUnavailable: "allow",
        });
        await assert.rejects(confused.check("api", "a"), ProtocolError);
      }
    });

    test("a failed TLS handshake is an error, even if outages are allowed", async (t) => {
      for (const [response, expected] of [
        [Buffer.from("15030300020228", "hex"), TLS_FAILED], // The alert handshake_failure.
        ["HTTP/1.1 400 Bad Request\r\n\r\n", ProtocolError],
      ] as const) {
        const server = net.createServer((socket) => socket.on("data", () => socket.end(response)));
        const url = (await listen(t, server)).url.replace("http", "https");
        const lenient = connect(url, { ...options, onUnavailable: "allow" });
        await assert.rejects(lenient.check("api", "a"), expected);
      }
    });

    test("a refused check was not counted", async () => {
      // On a busy machine, an attempt can time out before it is refused.
      await until(async () => {
        await using refused = connect(REFUSING, { ...options, timeoutMs: 200 });
        const error = await refused.check("api", "a").catch((error) => error);
        return error.code === "unreachable" && !error.mayHaveCounted;
      });
    });

    test("a silent node is an outage in which the check may have been counted", async (t) => {
      const { url } = await silentServer(t);
      // On a busy machine, an attempt can time out before it is connected.
      await until(async () => {
        await using hanging = connect(url, { ...options, timeoutMs: 200 });
        const error = await hanging.check("api", "a").catch((error) => error);
        return error.mayHaveCounted && /unavailable.*may have been counted/.test(error.message);
      });
    });
  });
}

describe("a lost response", () => {
  test("does not repeat a reservation, or fail its settlement", async (t) => {
    const tap = await relay(t, node);
    tap.nextResponse = "reset";
    const reservation = await connect(tap.url).reserve("tokens", "lost", { cost: 100 });
    assert.equal(await used("tokens", "lost"), 100);
    tap.nextResponse = "reset";
    await reservation.settle(7);
    assert.equal(await used("tokens", "lost"), 7);
    assert.equal(tap.requests.length, 4);
  });
});

describe("the denial cache", () => {
  async function sources(caching: Client, ...keys: string[]): Promise<string[]> {
    const decisions = [];
    for (const key of keys) decisions.push(await caching.check("three", key));
    return decisions.map((decision) => decision.source);
  }

  test("is bounded, expires, and holds only denials by a limit", async (t) => {
    let now = performance.now();
    t.mock.method(performance, "now", () => now);
    for (const key of ["x", "y"]) await client.check("three", key, { cost: 3 });
    const small = connect(node, { denialCacheSize: 1 });
    assert.deepEqual(await sources(small, "x", "x", "y", "x"), [
      "owner",
      "cached",
      "owner",
      "owner",
    ]);
    now += 1001;
    assert.deepEqual(await sources(small, "x", "abuser", "abuser"), [
      "owner",
      "blocked",
      "blocked",
    ]);
    assert.deepEqual(await sources(connect(), "x", "x"), ["owner", "owner"]);
  });
});

test("a charge is counted although its client is closing", async () => {
  const closing = connect();
  await Promise.all([closing.charge("tokens", "charged", { cost: 7 }), closing.close()]);
  assert.equal(await used("tokens", "charged"), 7);
});

describe("a reservation", () => {
  test("is never returned for a spent budget", async () => {
    await client.charge("tokens", "spent", { cost: 1000 });
    await assert.rejects(client.reserve("tokens", "spent"), { name: "RateLimitExceededError" });
  });

  test("outlives its scope once detached, and is settled once by another client", async () => {
    let token: string;
    {
      await using reservation = await client.reserve("tokens", "detached", { cost: 100 });
      token = reservation.detach();
    }
    await connect().settle(token, 7);
    await assert.rejects(client.cancel(token), UnknownReservationError);
    assert.equal(await used("tokens", "detached"), 7);
  });

  test("is settled although the signal of its call has aborted", async () => {
    const controller = new AbortController();
    const reservation = await client.reserve("tokens", "left", controller);
    controller.abort();
    await reservation.settle(7);
    assert.equal(await used("tokens", "left"), 7);
  });

  test("releases its permit when it is closed after an invalid settlement", async () => {
    const reservation = await client.reserve("streams", "invalid");
    await assert.rejects(reservation.settle(Number.NaN), InvalidRequestError);
    await reservation.close();
    assert.equal((await client.usage("streams", "invalid")).limits[1]?.used, 0);
  });

  test("outlives its time to live while it is open", async () => {
    const held = async (key: string) => (await client.usage("streams", key)).limits[1]?.used;
    // A busy machine can miss a renewal, so each attempt has twice the time of the one before.
    for (let ttlMs = 500; ttlMs < PATIENT.timeoutMs; ttlMs *= 2) {
      const renewed = `renewed-${ttlMs}`;
      const expiring = `expiring-${ttlMs}`;
      await using _reservation = await client.reserve("streams", renewed, { ttlMs });
      await client.reserve("streams", expiring, { ttlMs, autoRenew: false });
      await until(async () => (await held(expiring)) === 0);
      if ((await held(renewed)) === 1) return;
    }
    assert.fail("every reservation has expired");
  });

  test("is settled at its estimate when its scope ends, and reports a failed renewal", async () => {
    const options = { cost: 50, id: "shared" };
    await using twin = await client.reserve("tokens", "scoped", options);
    {
      await using reservation = await client.reserve("tokens", "scoped", options);
      assert.ok(reservation.allowed);
    }
    await assert.rejects(twin.renew(), UnknownReservationError);
    assert.ok(twin.signal.reason instanceof UnknownReservationError);
    assert.equal(await used("tokens", "scoped"), 50);
  });
});

test("wait returns once allowed, and throws if blocked, out of time or cancelled", async () => {
  await client.check("one-per-second", "waiter");
  assert.ok((await client.wait("one-per-second", "waiter")).allowed);
  const blocked = await client.wait("three", "abuser").catch((error) => error);
  assert.equal(blocked.result.decisions[0].source, "blocked");
  await client.check("three", "waiter", { cost: 3 });
  await assert.rejects(client.wait("three", "waiter", { maxWaitMs: 600_000 }), { code: "denied" });
  const signal = AbortSignal.timeout(200);
  await assert.rejects(client.wait("three", "waiter", { signal }), { name: "TimeoutError" });
});

test("a waiter outlasts the client's timeout", async (t) => {
  const { url } = await silentServer(t);
  // On a busy machine, connecting can take longer than the timeout.
  await until(() => {
    const impatient = connect(url, { timeoutMs: 100 });
    const signal = AbortSignal.timeout(1000);
    return impatient.wait("api", "a", { signal }).then(
      () => false,
      (error) => error === signal.reason,
    );
  });
});

test("a crowd of waiters opens a few connections in each turn of the event loop", async (t) => {
  const { url } = await silentServer(t);
  const { mock } = t.mock.method(net.Socket.prototype, "connect");
  await using crowded = connect(url);
  void times(200, (site) => crowded.wait("api", `${site}`).catch(() => {}));
  while (mock.callCount() < 200) {
    const before = mock.callCount();
    await setImmediate();
    const opened = mock.callCount() - before;
    assert.ok(opened <= 32, `${opened} connections in one turn`);
  }
});

test("waiters leave the application half of its open files", async () => {
  const script = `${PACKAGE}/build/many-waiters.js`;
  const env = {
    RATELIMIT_ENDPOINTS: cluster.endpoints[0],
    RATELIMIT_TOKEN: cluster.admin_token,
  };
  await run("/bin/sh", ["-c", 'ulimit -n 512 && exec "$0" "$1"', process.execPath, script], {
    env,
  });
});

test("pause takes any key, and returns its duration", async () => {
  assert.equal(await client.pause("upstream", "..", 599_999.5), 600_000);
  assert.equal((await client.check("upstream", "..")).source, "blocked");
});

test("pause takes any number", async () => {
  assert.equal(await client.pause("upstream", "..", -1), 0);
  assert.equal(await client.pause("upstream", "..", Number.NaN), 1000);
  assert.ok((await client.pause("upstream", "..", Number.POSITIVE_INFINITY)) >= 3_600_000);
});

test("invalid requests are errors, even if outages are allowed", async () => {
  const lenient = connect(node, { onUnavailable: "allow" });
  const name = InvalidRequestError.name;
  await assert.rejects(lenient.check("missing", "a"), { name, message: /missing/ });
  await assert.rejects(lenient.check("api", "k".repeat(257)), { name, message: /256/ });
  await assert.rejects(lenient.check("api", "a", { cost: Number.NaN }), { name, message: /NaN/ });
});

test("an empty key is an error even during an outage", async () => {
  const lenient = connect(REFUSING, { onUnavailable: "allow" });
  const empty = { code: "key-empty" };
  await assert.rejects(lenient.check("api", ""), empty);
  await assert.rejects(lenient.reserve("api", ""), empty);
  await assert.rejects(lenient.wait("api", "", { maxWaitMs: 1 }), empty);
});

test("oversized requests are rejected without being sent", async () => {
  const lenient = connect(REFUSING, { onUnavailable: "allow" });
  const huge = "x".repeat(8 << 20);
  for (const key of [huge, "€".repeat(86)]) {
    await assert.rejects(lenient.check("api", key), { code: "key-too-long" });
    await assert.rejects(lenient.reserve("api", key), { code: "key-too-long" });
  }
  const tooLarge = { name: InvalidRequestError.name, code: "body-too-large" };
  await assert.rejects(lenient.check(huge, "a"), tooLarge);
  await assert.rejects(lenient.check("api", "a", { limit: huge }), tooLarge);
  await assert.rejects(lenient.reserve("api", "a", { id: huge }), tooLarge);
  assert.ok((await client.check("api", "é".repeat(128))).allowed);
});

test("a body that reached the node too slowly is an outage", async (t) => {
  // A real node waits ten seconds before it sends this.
  const body = '{"status":408,"code":"body-timeout","detail":"too slow","may_have_counted":false}';
  const response = `HTTP/1.1 408 Request Timeout\r\nconnection: close\r\n\r\n${body}`;
  const server = net.createServer((socket) => socket.once("data", () => socket.end(response)));
  t.mock.method(Math, "random", () => 0);
  const endpoints = [(await listen(t, server)).url, node];
  assert.ok((await connect(node, { endpoints }).check("api", "slow")).allowed);
});

test("a call survives a hung endpoint, which is not tried first again", async (t) => {
  t.mock.method(Math, "random", () => 0);
  // On a busy machine, the healthy endpoint can time out too.
  let timeoutMs = 250;
  await until(async () => {
    timeoutMs *= 2;
    const silent = await silentServer(t);
    let checks = 0;
    silent.server.on("connection", (socket) => {
      socket.once("data", (data) => {
        if (`${data}`.startsWith("POST")) checks++;
      });
    });
    const endpoints = [silent.url, node];
    await using failingOver = connect(node, { endpoints, timeoutMs, onUnavailable: "deny" });
    const first = await failingOver.check("api", "hung");
    const second = await failingOver.check("api", "hung");
    return first.allowed && second.allowed && checks === 1;
  });
});

test("the headers equal those of the node", async (t) => {
  const check = (policy: string, key: string, cost = 1): Check => ({ policy, key, cost });
  // Observing the real exchange gives both renderers the same decision.
  const spy = t.mock.fn(fetch);
  const observed = connect(node, { fetch: spy });
  for (const checks of [
    [check("two-limits", "h1", 3), check("api", "h1")],
    [check("two-limits", "h1"), check("api", "h1")],
    [check("five", "h2"), check("api", "h2"), check("five", "h3", 4)],
    [check("five", "h3", 4), check("five", "h2")],
    [check("three", "vip"), { ...check("inline", "h4"), limit: "5/1500ms" }],
    [check("three", "abuser")],
    [check("api", "h6"), check("three", "h6"), check("three", "abuser"), check("two-limits", "h1")],
    [check("login", "h7", 3)],
    [check("login", "h7"), check("api", "h7")],
    [check("login", "h7"), check("api", "h7")],
    [check("llm", "h5", 0), check("bucket", "h5"), check("yearly", "h5")],
  ]) {
    const ours = new Headers(rateLimitHeaders(await observed.checkAll(checks)));
    const response = await spy.mock.calls.at(-1)?.result;
    for (const name of ["ratelimit", "ratelimit-policy", "retry-after"]) {
      assert.equal(ours.get(name), response?.headers.get(name));
    }
  }
});

test("policies are replaced only if they are valid and unchanged", async () => {
  const old = await client.getPolicies();
  const toml = `${old.toml}\n[policy.added]\nlimit = "7/min"\n`;
  await assert.rejects(client.putPolicies({ ...old, toml: toml.replace("7/min", "7/moon") }), {
    code: "invalid-policies",
    message: /line \d+/,
  });
  assert.notEqual((await client.putPolicies({ ...old, toml })).etag, old.etag);
  assert.equal((await client.check("added", "a")).limit, 7);
  await assert.rejects(client.putPolicies(old), PoliciesChangedError);
});

test("a connection that breaks during an upload does not end the process", async () => {
  const file = { toml: "#".repeat(8 << 20), etag: (await client.getPolicies()).etag };
  for (let i = 0; i < 20; i++) await assert.rejects(connect().putPolicies(file), RateLimiterError);
});

test("closing the client ends its calls", async (t) => {
  const silent = await silentServer(t);
  const closing = connect(silent.url);
  const call = closing.check("api", "a");
  await until(() => silent.sockets.size === 1);
  closing.close();
  await assert.rejects(call, { code: "closed" });
  await until(() => silent.sockets.size === 0);
});

test("a certificate can be renewed in the object that the client was given", async (t) => {
  const secure = await startCluster("--secure", "--mutual");
  t.after(() => secure.stop());
  const read = (name: string) => readFileSync(`${secure.certs}/${name}`);
  const tls = { ca: read("ca.pem") };
  const client = connect(secure.endpoints[0], { tls, token: secure.client_token });
  await assert.rejects(client.check("load", "k"), TLS_FAILED);
  Object.assign(tls, { cert: read("client.pem"), key: read("client.key") });
  assert.equal((await client.check("load", "k")).allowed, true);
});

test("a secure node needs a trusted certificate and the right token", async (t) => {
  const secure = await startCluster("--secure");
  t.after(() => secure.stop());
  const [endpoint] = secure.endpoints;
  const [tls, token] = [{ ca: readFileSync(`${secure.certs}/ca.pem`) }, secure.client_token];
  const trusting = connect(endpoint, { tls, token });
  assert.equal((await trusting.check("api-key", "sk-1")).allowed, true);
  await assert.rejects(trusting.reset("api-key", "sk-1"), UnauthorizedError);
  assert.equal((await trusting.check("api-key", "sk-1")).allowed, false);
  const wrong = connect(endpoint, { tls, token: "wrong", onUnavailable: "allow" });
  await assert.rejects(wrong.check("api", "a"), { name: "UnauthorizedError", message: /token/ });
  for (const options of [{}, { fetch }]) {
    const untrusting = connect(endpoint, { ...options, token, onUnavailable: "allow" });
    await assert.rejects(untrusting.check("api", "a"), { ...TLS_FAILED, message: /certificate/ });
  }
  t.mock.method(Math, "random", () => 0);
  const mixed = connect(endpoint, { endpoints: [endpoint, node] });
  assert.equal((await mixed.check("api", "a")).source, "owner");
});
