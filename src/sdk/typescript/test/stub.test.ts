// Behaviour that needs a controlled clock, or responses that a node does not give on demand.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { type TestContext, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import {
  Client,
  type ClientOptions,
  type Outcome,
  rateLimitHeaders,
  UnavailableError,
  UnknownReservationError,
} from "distributed-rate-limiter";
import { times } from "./support.js";

/** Returns a client whose requests go to `respond`, and a clock that moves only when told to. */
function stub(
  t: TestContext,
  respond: (url: URL, body: string, signal: AbortSignal) => Response | Promise<Response>,
  options: ClientOptions = {},
) {
  let now = 0;
  t.mock.timers.enable({ apis: ["setTimeout"] });
  t.mock.method(performance, "now", () => now);
  const sentAt: number[] = [];
  const fetch = async (url: unknown, init?: RequestInit) => {
    sentAt.push(now);
    return respond(new URL(`${url}`), `${init?.body}`, init?.signal as AbortSignal);
  };
  const advanceTo = async (time: number) => {
    for (await setImmediate(); now < time; await setImmediate()) {
      now += 250;
      t.mock.timers.tick(250);
    }
  };
  /** Moves the clock without running any timers, as in a frozen process. */
  const freezeUntil = (time: number) => {
    now = time;
  };
  const log: string[] = [];
  const record = (line: string) => log.push(line);
  const logger = { warn: record, info: record };
  const client = new Client({
    endpoints: ["http://node"],
    timeoutMs: 3_600_000,
    fetch,
    logger,
    ...options,
  });
  return { client, sentAt, log, advanceTo, freezeUntil };
}

function result(allowed: boolean, window_ms = 0) {
  const outcome = { allowed, retry_after_ms: allowed ? 0 : 30_000 };
  const counts = {
    limit: 2,
    window_ms,
    remaining: 0,
    replenish_after_ms: 30_000,
    reset_after_ms: 60_000,
  };
  const decision = { policy: "p", source: "owner", shadow_denied: false, ...outcome, ...counts };
  return { ...outcome, decisions: [decision] };
}

const json = (status: number, body: unknown) => new Response(JSON.stringify(body), { status });
const reserved = () => json(201, { ...result(true), reservation: "token", ttl_ms: 60_000 });

test("a holder that blocks the event loop sees its loss", async (t) => {
  const { client, freezeUntil } = stub(t, reserved);
  const reservation = await client.reserve("p", "k");
  freezeUntil(50_000);
  assert.equal(reservation.signal.aborted, false);
  freezeUntil(60_000);
  assert.ok(reservation.signal.reason instanceof UnknownReservationError);
});

for (const [renewals, expected, lostAt] of [
  [0, [0, 10_000, 20_000], 27_000],
  [1, [0, 10_000, 20_000, 30_000], 37_000],
] as const) {
  test(`a loss is reported in time if the node hangs after ${renewals} renewals`, async (t) => {
    const responses = [reserved(), new Response(null, { status: 204 })].slice(0, 1 + renewals);
    const { client, sentAt, advanceTo } = stub(t, () => {
      const response = responses.shift();
      return new Promise((resolve) => response && setTimeout(resolve, 2000, response));
    });
    const [{ signal }] = await Promise.all([
      client.reserve("p", "k", { ttlMs: 30_000 }),
      advanceTo(2000),
    ]);
    await advanceTo(lostAt - 250);
    assert.ok(!signal.aborted);
    await advanceTo(lostAt);
    assert.ok(signal.reason instanceof UnknownReservationError);
    assert.equal(signal.reason.code, "reservation-expired");
    await advanceTo(60_000);
    assert.deepEqual(sentAt, expected);
  });
}

test("a failed renewal is no loss if the next one succeeds, and nor is settling", async (t) => {
  const responses = [reserved(), json(200, "garbage")];
  const { client, advanceTo } = stub(
    t,
    () => responses.shift() ?? new Response(null, { status: 204 }),
  );
  const reservation = await client.reserve("p", "k", { ttlMs: 3000 });
  await advanceTo(6000);
  await reservation.settle(1);
  await advanceTo(12_000);
  assert.ok(!reservation.signal.aborted);
});

test("a reservation that nobody watches is renewed even if its grant came late", async (t) => {
  const lostReservation = { ...problem("unknown-reservation", 0), status: 404 };
  const { client, sentAt, advanceTo } = stub(t, ({ pathname }, _body, signal) =>
    pathname.endsWith("/renew") ? json(404, lostReservation) : delayed(3000, reserved(), signal),
  );
  void client.reserve("p", "k", { ttlMs: 3000, maxHoldMs: Infinity });
  await advanceTo(10_000);
  assert.deepEqual(sentAt, [0, 3250]);
});

test("a reservation without renewal reports its expiry", async (t) => {
  const { client, advanceTo } = stub(t, reserved);
  const { signal } = await client.reserve("p", "k", { ttlMs: 3000, autoRenew: false });
  await advanceTo(2750);
  assert.ok(signal.aborted);
});

const CACHING = { denialCacheSize: 10 };

test("a denial is cached for a second, and keeps its retry time", async (t) => {
  const { client, advanceTo } = stub(t, () => json(429, result(false, 60_000)), CACHING);
  await advanceTo(250);
  await client.check("p", "k");
  await advanceTo(1000);
  assert.equal((await client.check("p", "k")).retryAfterMs, 29_250);
  await advanceTo(1250);
  assert.equal((await client.check("p", "k")).source, "owner");
});

test("a concurrency denial has no window, and is not cached", async (t) => {
  const { client } = stub(t, () => json(429, result(false)), CACHING);
  await client.check("p", "k");
  const decision = await client.check("p", "k");
  assert.equal(decision.source, "owner");
  assert.equal(rateLimitHeaders(decision)["RateLimit-Policy"], '"p";q=2;qu="concurrent-requests"');
});

test("a listing continues after an empty page", async (t) => {
  const entry = { policy: "p", key: "k", layer: "temporary", limits: ["5/min"] };
  const { client } = stub(t, ({ search }) =>
    search.startsWith("?policy=p&cursor=second&")
      ? json(200, { overrides: [{ ...entry, expires_in_ms: 1500 }], next_cursor: null })
      : json(200, { overrides: [], next_cursor: "second" }),
  );
  const entries = [];
  for await (const each of client.listOverrides({ policy: "p" })) entries.push(each);
  assert.deepEqual(entries, [{ ...entry, expiresInMs: 1500, automatic: false }]);
});

test("NaN is not sent as null, which would make a block permanent", async (t) => {
  const { client, sentAt } = stub(t, () => new Response(null, { status: 204 }));
  await assert.rejects(client.block("p", "k", { expiresInMs: Number.NaN }), /expiresInMs/);
  await assert.rejects(client.setUsage("p", "k", [null, Number.NaN]), /usage/);
  assert.deepEqual(sentAt, []);
});

function problem(code: string, retry_after_ms: number, may_have_counted = false) {
  return { status: 503, code, detail: code, retry_after_ms, may_have_counted };
}

test("each check of a batch is retried by its own failure", async (t) => {
  const results: Record<string, object> = {
    good: result(true),
    quarantined: problem("counts-unavailable", 86_400_000),
    lost: problem("response-lost", 0, true),
    shed: problem("overloaded", 1),
  };
  const sent: Record<string, number> = {};
  const resultOf = ({ checks: [{ key }] }: { checks: [{ key: string }] }) => {
    sent[key] = (sent[key] ?? 0) + 1;
    return results[key] as { status?: number };
  };
  const respond = ({ pathname }: URL, text: string) => {
    const body = JSON.parse(text);
    if (pathname === "/v1/batch") return json(200, { results: body.requests.map(resultOf) });
    const single = resultOf(body);
    return json(single.status ?? 200, single);
  };
  const { client, advanceTo } = stub(t, respond, { onUnavailable: "allow" });

  const calls = ["good", "quarantined", "lost", "shed", "good"].map((key) =>
    client.check("p", key).then(
      ({ source }) => source,
      ({ code }) => code,
    ),
  );
  await advanceTo(10_000);
  const expected = ["owner", "counts-unavailable", "response-lost", "degraded", "owner"];
  assert.deepEqual(await Promise.all(calls), expected);
  assert.deepEqual(sent, { good: 2, quarantined: 1, lost: 3, shed: 5 });
});

for (const [state, passTime] of [
  ["idle", "advanceTo"],
  ["frozen", "freezeUntil"],
] as const) {
  test(`a process that was ${state} does not fail open after the outage has ended`, async (t) => {
    let isDown = true;
    const respond = () => (isDown ? json(502, { code: "gateway" }) : json(200, result(true)));
    const { client, sentAt, ...clock } = stub(t, respond, {
      onUnavailable: "allow",
      timeoutMs: 10,
    });
    for (let i = 0; i < 5; i++) await client.check("p", "k");
    await clock.advanceTo(2000);
    assert.deepEqual(sentAt, [0, 0, 0, 1000, 2000]);

    isDown = false;
    await clock[passTime](60_000);
    assert.equal((await client.check("p", "k")).source, "owner");
  });
}

test("settling does not wait for a limiter that is known to be down", async (t) => {
  const responses = [reserved(), json(502, ""), json(502, ""), json(502, "")];
  const respond = () => responses.shift() ?? new Promise<Response>(() => {});
  const { client, sentAt } = stub(t, respond, { onUnavailable: "allow", timeoutMs: 10 });
  const reservation = await client.reserve("p", "k");
  for (let i = 0; i < 3; i++) await client.check("p", "k");
  await reservation.settle(1);
  assert.equal(sentAt.length, 5);
});

test("the warning is repeated after a minute, with the number suppressed", async (t) => {
  const respond = () => json(503, problem("overloaded", 86_400_000));
  const onOutcome = () => Promise.reject(new Error("must not end the process"));
  const { client, log, advanceTo } = stub(t, respond, { onUnavailable: "allow", onOutcome });
  for (const time of [0, 1000, 59_750, 60_000]) {
    await advanceTo(time);
    await client.check("p", "k");
  }
  assert.equal(log.length, 2);
  assert.match(log[1] ?? "", /^rate limiter check failed.*overloaded.*2 more were suppressed$/);
});

test("a reservation that is held for too long is reported as lost", async (t) => {
  const responses = [reserved()];
  const respond = () => responses.shift() ?? new Response(null, { status: 204 });
  const { client, sentAt, advanceTo } = stub(t, respond);
  const { signal } = await client.reserve("p", "k", { ttlMs: 3000, maxHoldMs: 3500 });
  await advanceTo(10_000);
  assert.deepEqual(sentAt, [0, 1000, 2000, 3000]);
  assert.match(signal.reason.message, /maxHoldMs/);
});

test("the outcome of a decision that a node degraded has a cause", async (t) => {
  const granted = result(true);
  const decisions = granted.decisions.map((each) => ({ ...each, source: "degraded" }));
  const outcomes: Outcome[] = [];
  const onOutcome = (outcome: Outcome) => outcomes.push(outcome);
  const { client } = stub(t, () => json(200, { ...granted, decisions }), { onOutcome });
  await client.check("p", "k");

  const error = outcomes[0]?.error;
  assert.ok(error instanceof UnavailableError);
  assert.equal(error.code, "counts-unavailable");
});

test("a cause says that only the tolerance was left", async (t) => {
  const cause = { type: "limit", limit: "100/min", tolerance: true };
  const denied = result(false);
  const decisions = denied.decisions.map((each) => ({ ...each, cause }));
  const { client } = stub(t, () => json(200, { ...denied, decisions }));
  const decision = await client.check("p", "k");
  assert.deepEqual(decision.cause, cause);
});

test("requests from before a recovery do not open the breaker", async (t) => {
  const respond = ({ pathname }: URL) => {
    if (pathname === "/v1/check") return json(200, result(true));
    return new Promise<Response>((resolve) => setTimeout(resolve, 1000, json(504, "")));
  };
  const { client, advanceTo } = stub(t, respond, { onUnavailable: "allow" });
  const stragglers = Promise.allSettled(["a", "b", "c"].map((key) => client.reset("p", key)));
  await advanceTo(500);
  await client.check("p", "k");
  await advanceTo(1000);
  await stragglers;
  assert.equal((await client.check("p", "k")).source, "owner");
});

for (const [intervalMs, source] of [
  [0, "owner"],
  [250, "degraded"],
] as const) {
  test(`after failures ${intervalMs} ms apart, the next decision is ${source}`, async (t) => {
    let failAt = 1000;
    const respond = ({ pathname }: URL) => {
      if (pathname === "/v1/check") return json(200, result(true));
      failAt += intervalMs;
      return new Promise<Response>((resolve) => setTimeout(resolve, failAt, json(504, "")));
    };
    const { client, advanceTo } = stub(t, respond, { onUnavailable: "allow" });
    const failures = Promise.allSettled(["a", "b", "c"].map((key) => client.reset("p", key)));
    await advanceTo(2000);
    await failures;
    assert.equal((await client.check("p", "k")).source, source);
  });
}

test("checks that back off do not count as in flight", async (t) => {
  const respond = () => json(503, problem("counts-unavailable", 1000));
  const { client, sentAt, advanceTo } = stub(t, respond, { onUnavailable: "deny" });
  void times(32, () => client.check("p", "no-quorum"));
  await advanceTo(250);
  void client.check("p", "other");
  await setImmediate();
  assert.deepEqual(sentAt, [0, 250]);
});

test("below the bound, a check waits for neither a response nor a timer", async (t) => {
  const { client, sentAt } = stub(t, () => new Promise(() => {}));
  for (let turn = 1; turn <= 16; turn++) {
    void times(2, () => client.check("p", "k"));
    await setImmediate();
    assert.equal(sentAt.length, turn);
  }
});

test("an oversized URL is not sent, so it cannot open the breaker", async (t) => {
  const { client, sentAt } = stub(t, () => new Response(null, { status: 204 }));
  const key = "é".repeat(6000);
  await assert.rejects(client.usage("p", key), { code: "bad-request" });
  await assert.rejects(client.block("p", key), { code: "bad-request" });
  assert.deepEqual(sentAt, []);
});

function hang(signal: AbortSignal): Promise<Response> {
  return new Promise((_, reject) => signal.addEventListener("abort", reject));
}

test("a hung node is noticed although callers give up first", async (t) => {
  const { client, advanceTo } = stub(t, (_url, _body, signal) => hang(signal), {
    onUnavailable: "allow",
  });
  const checkImpatiently = async (until: number) => {
    const controller = new AbortController();
    const decision = client.check("p", "k", controller).catch(() => undefined);
    await advanceTo(until);
    controller.abort();
    return decision;
  };
  for (let second = 1; second < 20; second++) await checkImpatiently(second * 1000);
  assert.equal((await checkImpatiently(20_000))?.source, "degraded");
});

test("measuring holds up no call, and ends with the calls", async (t) => {
  let samples = 0;
  const respond = (url: URL, _body: string, signal: AbortSignal) => {
    if (url.pathname !== "/healthz") return json(200, result(true));
    samples++;
    return url.host === "silent" ? hang(signal) : json(200, {});
  };
  const { client, advanceTo } = stub(t, respond, { endpoints: ["http://silent", "http://node"] });
  await advanceTo(1000);
  await client.check("p", "k");
  await client.check("p", "k");
  await advanceTo(180_000);
  assert.equal(samples, 1 + 5);

  await client.check("p", "k");
  await client.close();
  await advanceTo(190_000);
  assert.equal(samples, 1 + 5 + 1);
});

test("a breaker is not trusted after a freeze, even if its timer runs first", async (t) => {
  const responses = [json(502, ""), json(502, ""), json(502, ""), json(200, result(true))];
  const { client, freezeUntil } = stub(
    t,
    (url, _body, signal) =>
      url.pathname === "/healthz" ? hang(signal) : (responses.shift() as Response),
    { onUnavailable: "allow", timeoutMs: 10 },
  );
  for (let i = 0; i < 3; i++) await client.check("p", "k");
  freezeUntil(60_000);
  t.mock.timers.tick(1000);
  assert.equal((await client.check("p", "k")).source, "owner");
});

/** Fails as `fetch` does on Deno 2.9. */
function failLikeDeno(url: URL, reason: string): never {
  const cause = new Error(`error sending request for url (${url}): client error ${reason}`);
  throw new TypeError("fetch failed", { cause });
}

for (const [reason, requests] of [
  ["(Connect): tcp connect error: Connection refused (os error 111)", 2],
  ["(SendRequest): connection closed before message completed", 1],
] as const) {
  test(`on Deno, a charge tries ${requests} of 2 endpoints after ${reason}`, async (t) => {
    const options = { endpoints: ["http://a", "http://b"], timeoutMs: 10 };
    const { client, sentAt } = stub(t, (url) => failLikeDeno(url, reason), options);
    await assert.rejects(client.charge("p", "k"), { mayHaveCounted: requests === 1 });
    assert.equal(sentAt.length, requests);
  });
}

test("a runtime's fetch is given nothing that it would resend by itself", async (t) => {
  const requests: RequestInit[] = [];
  const fetch = async (_url: unknown, init: RequestInit = {}) => {
    requests.push(init);
    return new Response(null, { status: 204 });
  };
  const { client } = stub(t, () => assert.fail(), { fetch });
  await client.reset("p", "k");
  assert.equal(requests[0]?.keepalive, false, "Bun resends a DELETE on a pooled connection");

  Reflect.set(globalThis, "Deno", {});
  t.after(() => Reflect.deleteProperty(globalThis, "Deno"));
  await assert.rejects(client.charge("p", "k"), { code: "protocol-error" });
  assert.ok(requests[1]?.body instanceof ReadableStream, "Deno resends any other body");
  assert.match(await new Response(requests[1].body).text(), /"key":"k"/);
});

for (const [reason, code] of [
  ["invalid peer certificate: UnknownIssuer", "tls-failed"],
  ["received corrupt message of type InvalidContentType", "protocol-error"],
  ["tcp open error: Too many open files (os error 24)", "too-many-open-files"],
]) {
  test(`on Deno, ${code} neither fails open nor shows the key`, async (t) => {
    const respond = (url: URL) => failLikeDeno(url, `(Connect): ${reason}`);
    const { client } = stub(t, respond, { onUnavailable: "allow", timeoutMs: 10 });
    await assert.rejects(client.check("p", "k"), { code });
    await assert.rejects(client.usage("p", "secret"), (error) => !`${error}`.includes("secret"));
  });
}

test("a lack of file descriptors does not fail open", async (t) => {
  const respond = () =>
    Promise.reject(new TypeError("fetch failed", { cause: { code: "EMFILE" } }));
  const { client } = stub(t, respond, { onUnavailable: "allow", timeoutMs: 10 });
  for (let i = 0; i < 5; i++) {
    await assert.rejects(client.check("p", "k"), { code: "too-many-open-files" });
  }
});

test("a response that arrived while the event loop was blocked is read", async (t) => {
  const { client, freezeUntil } = stub(
    t,
    (_url, _body, signal) => Promise.race([hang(signal), setImmediate(json(200, result(true)))]),
    { onUnavailable: "allow", timeoutMs: 1000 },
  );
  const decision = client.check("p", "k");
  await setImmediate(); // The check is now in flight.
  freezeUntil(5000);
  t.mock.timers.tick(1000);
  assert.equal((await decision).source, "owner");
});

test("a check is sent although the event loop was blocked before the end of its turn", async (t) => {
  const { client, freezeUntil } = stub(t, () => json(200, result(true)), {
    onUnavailable: "allow",
    timeoutMs: 1000,
  });
  const decision = client.check("p", "k");
  freezeUntil(5000);
  assert.equal((await decision).source, "owner");
});

/** Responds after `ms`, unless the request is aborted. */
function delayed(ms: number, response: Response, signal: AbortSignal): Promise<Response> {
  return new Promise((resolve, reject) => {
    setTimeout(resolve, ms, response);
    signal.addEventListener("abort", () => reject(signal.reason));
  });
}

const waitMsOf = (url: URL) => Number(url.searchParams.get("wait_ms"));

test("waiters are sent in order, four at a time, until their time is up", async (t) => {
  const costs: number[] = [];
  const waits: number[] = [];
  const waited: number[] = [];
  const operations = new Set<string>();
  const respond = (url: URL, body: string, signal: AbortSignal) => {
    if (url.pathname === "/healthz") return json(200, {});
    costs.push(JSON.parse(body).checks[0].cost);
    waits.push(waitMsOf(url));
    waited.push(Number(url.searchParams.get("waited_ms")));
    if (waitMsOf(url) === 0) return json(429, { ...result(false), code: "denied" });
    return delayed(2000, json(200, result(true)), signal);
  };
  const { client, advanceTo } = stub(t, respond, {
    timeoutMs: 1500,
    onUnavailable: "allow",
    onOutcome: ({ operation }) => operations.add(operation),
  });
  const granted = times(8, (cost) => client.wait("p", "k", { cost, maxWaitMs: 3000 }));
  const late = assert.rejects(client.wait("p", "k", { cost: 8, maxWaitMs: 3000 }), {
    code: "denied",
    retryAfterMs: 30_000,
  });
  await advanceTo(4000);

  assert.deepEqual(costs, [0, 1, 2, 3, 4, 5, 6, 7, 8]);
  assert.deepEqual(waits, [3000, 3000, 3000, 3000, 1000, 1000, 1000, 1000, 0]);
  assert.deepEqual(waited, [0, 0, 0, 0, 2000, 2000, 2000, 2000, 3000]);
  assert.ok((await granted).every(({ source }) => source === "owner"));
  await late;
  assert.deepEqual([...operations], ["wait"]);
});

test("waiters beyond a thousand poll, and no degraded grant releases one early", async (t) => {
  const overallHasRoom = new EventEmitter().setMaxListeners(0);
  let isPaused = true;
  let atNode = 0;
  const respond = async (url: URL, body: string) => {
    if (url.pathname === "/healthz") return json(200, {});
    const grant = result(true);
    if (!isPaused || body.includes("room")) return json(200, grant);
    if (waitMsOf(url) === 0) {
      return json(200, { ...grant, decisions: [{ ...grant.decisions[0], source: "degraded" }] });
    }
    atNode++;
    await once(overallHasRoom, "room");
    return json(200, grant);
  };
  const { client, advanceTo } = stub(t, respond);
  const sources: string[] = [];
  const waiters = times(1100, async (site) => {
    const { source } = await client.wait("p", `${site}`);
    sources.push(source);
  });
  await advanceTo(2000);

  await client.wait("p", "room");
  assert.ok(atNode <= 1000, `${atNode} waiters are at the node`);
  assert.deepEqual(sources, []);
  isPaused = false;
  overallHasRoom.emit("room");
  await waiters;
  assert.deepEqual(new Set(sources), new Set(["owner"]));
});

/** Like `stub`, but with waiters for other keys that hold `connections` until the test ends. */
function busyStub(t: TestContext, connections: number, respond: (url: URL) => Response) {
  const stubbed = stub(
    t,
    async (url, body, signal) => {
      if (url.pathname === "/healthz") return json(200, {});
      if (!body.includes("other-")) return respond(url);
      await once(signal, "abort");
      throw signal.reason;
    },
    { onUnavailable: "allow" },
  );
  for (let site = 0; site < connections; site++) {
    stubbed.client.wait("p", `other-${site}`, { maxWaitMs: 3_600_000 }).catch(() => {});
  }
  t.after(() => stubbed.client.close());
  return stubbed;
}

test("a degraded grant is cancelled, and ends the polling", async (t) => {
  const grant = result(true);
  const decisions = [grant.decisions[0], { ...grant.decisions[0], source: "degraded" }];
  const paths: string[] = [];
  const { client, advanceTo } = busyStub(t, 1000, ({ pathname }) => {
    paths.push(pathname);
    if (pathname !== "/v1/reservations") return new Response(null, { status: 204 });
    return json(201, { ...grant, decisions, reservation: "token", ttl_ms: 60_000 });
  });
  const checks = ["healthy", "down"].map((key) => ({ policy: "p", key }));
  const reserving = client.reserveAll(checks, { maxWaitMs: 10_000 });
  await advanceTo(9750);
  assert.deepEqual(paths, ["/v1/reservations", "/v1/reservations/token"]);

  await advanceTo(10_000);
  assert.equal(paths.length, 3);
  await (await reserving).cancel();
});

for (const [state, busyConnections] of [
  ["connected", 0],
  ["polling", 1000],
] as const) {
  test(`a ${state} waiter is resent twice after an internal error`, async (t) => {
    const problem = { status: 500, code: "internal", detail: "a bug", may_have_counted: true };
    let requests = 0;
    const { client, advanceTo } = busyStub(t, busyConnections, () => {
      requests++;
      return json(500, problem);
    });
    const waiting = client.wait("p", "k", { maxWaitMs: 10_000 });
    const failure = assert.rejects(waiting, { code: "internal", mayHaveCounted: true });
    await advanceTo(15_000);
    await failure;
    assert.equal(requests, 3);
  });
}

test("a polling waiter outlasts the refusals of a hot key", async (t) => {
  const problem = { status: 409, code: "key-overloaded", detail: "hot", may_have_counted: false };
  let requests = 0;
  const { client, advanceTo } = busyStub(t, 1000, () =>
    ++requests <= 2 ? json(409, problem) : json(200, result(true)),
  );
  const waiting = client.wait("p", "k", { maxWaitMs: 60_000 });
  await advanceTo(15_000);
  assert.equal((await waiting).source, "owner");
});

test("an unreadable duration of a pause is logged once", async (t) => {
  const { client, log } = stub(t, () => json(200, { paused_for_ms: 1000 }));
  for (const duration of [null, " ", "6m0s", "soon", "soon", "a\nwhile"]) {
    await client.pause("p", "k", duration);
  }
  const named = log.map((line) => /cannot read the duration (".*?")/.exec(line)?.[1]);
  assert.deepEqual(named, ['"soon"', '"a\\nwhile"']);
});

test("waiters outlast a proxy that cuts long requests, and leave the breaker closed", async (t) => {
  const respond = (url: URL, _body: string, signal: AbortSignal) =>
    waitMsOf(url) < 5000 ? json(200, result(true)) : delayed(5000, json(504, {}), signal);
  const { client, advanceTo } = stub(t, respond, { timeoutMs: 3000 });
  const waiters = times(4, () => client.wait("p", "k", { maxWaitMs: 60_000 }));
  await advanceTo(5000);
  assert.ok((await client.check("p", "k")).allowed);
  await advanceTo(60_000);
  assert.ok((await waiters).every(({ allowed }) => allowed));
});

for (const isConfirmed of [true, false]) {
  test(`a late grant is ${isConfirmed ? "kept after" : "lost without"} a renewal`, async (t) => {
    const { client, advanceTo } = stub(t, (url, _body, signal) => {
      if (url.pathname === "/v1/reservations") return delayed(60_000, reserved(), signal);
      return new Response(null, { status: isConfirmed ? 204 : 404 });
    });
    const options = { ttlMs: 30_000, maxHoldMs: 30_000, maxWaitMs: Infinity };
    const reserving = client.reserve("p", "k", options);
    await advanceTo(60_000);
    assert.equal((await reserving).signal.aborted, !isConfirmed);
  });
}

test("closing ends waiters, and cancels what those in flight may hold", async (t) => {
  const waits: (string | null)[] = [];
  let cancelled = 0;
  const { client, advanceTo } = stub(t, (url, _body, signal) => {
    if (url.pathname === "/v1/reservations/token") {
      cancelled++;
      return new Response(null, { status: 204 });
    }
    waits.push(url.searchParams.get("wait_ms"));
    return waitMsOf(url) === 0 ? reserved() : delayed(9000, reserved(), signal);
  });
  const rejections = times(10, (index) => {
    const expected = { code: "closed", mayHaveCounted: index < 4 };
    return assert.rejects(client.reserve("p", "k", { maxWaitMs: 9000 }), expected);
  });
  await advanceTo(1000);
  await client.close();
  await rejections;
  assert.deepEqual(waits, ["9000", "9000", "9000", "9000", "0", "0", "0", "0"]);
  assert.equal(cancelled, 4);
});

test("waiters connect a few at a time, however slow the event loop is", async (t) => {
  const { client, sentAt } = stub(t, (_url, _body, signal) => hang(signal), { timeoutMs: 1000 });
  const waiters = times(100, (index) => client.wait("p", `key-${index}`));
  await setImmediate();
  t.mock.timers.tick(1000);
  await setImmediate();
  assert.ok(sentAt.length < 50, `${sentAt.length} requests`);
  await Promise.all([assert.rejects(waiters, { code: "closed" }), client.close()]);
});

test("a wait that cannot be honoured is refused", async (t) => {
  const { client } = stub(t, reserved);
  await assert.rejects(client.wait("p", "k", { maxWaitMs: Number.NaN }), RangeError);
});

test("a waiter stays at a slow node, and sits out a frozen one", async (t) => {
  let probes = 0;
  let waiters = 0;
  let isFrozen = false;
  const respond = (url: URL, _body: string, signal: AbortSignal) => {
    if (url.pathname !== "/healthz") waiters++;
    else if (++probes % 3 === 0 && !isFrozen) return json(200, {});
    return delayed(3_600_000, json(200, {}), signal);
  };
  const { client, advanceTo } = stub(t, respond, { timeoutMs: 1000 });
  const codes: string[] = [];
  client.wait("p", "k", { maxWaitMs: 100_000 }).catch((error) => codes.push(error.code));
  await advanceTo(60_000);
  assert.equal(codes.length, 0);

  isFrozen = true;
  await advanceTo(99_000);
  assert.equal(codes.length, 0);
  await advanceTo(100_000);
  assert.deepEqual(codes, ["deadline-exceeded"]);
  assert.equal(waiters, 1);
});

test("a flood that outlasts the timeout does not fail open, and sheds no close", async (t) => {
  const methods: string[] = [];
  const respond = ({ pathname }: URL, _body: string, signal: AbortSignal) => {
    const isCancel = pathname.endsWith("/token");
    methods.push(isCancel ? "cancel" : "reserve");
    const response = isCancel ? new Response(null, { status: 204 }) : json(429, result(false));
    return delayed(750, response, signal);
  };
  const { client, advanceTo } = stub(t, respond, { timeoutMs: 1000, onUnavailable: "allow" });
  const codes = times(200, () => client.reserve("p", "k").catch((error) => error.code));
  const cancels = times(200, () => client.cancel("token"));
  await advanceTo(5000);
  await cancels;
  assert.deepEqual(new Set(await codes), new Set(["denied", "client-overloaded"]));
  assert.equal(methods.indexOf("cancel"), 64);
});

test("a flood fails open within its timeout if the node hangs", async (t) => {
  const options = { timeoutMs: 1000, onUnavailable: "allow" } as const;
  const { client, advanceTo } = stub(t, (_url, _body, signal) => hang(signal), options);
  let granted = 0;
  void times(200, () => client.reserve("p", "k").then(() => granted++));
  await advanceTo(1500);
  assert.equal(granted, 200);
});
