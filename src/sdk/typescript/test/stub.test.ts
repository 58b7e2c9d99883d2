// Behaviour that needs a controlled clock, or responses that a node does not give on demand.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { Client, rateLimitHeaders, UnknownReservationError } from "distributed-rate-limiter";

/** Returns a client whose requests go to `respond`, and a clock that moves only when told to. */
function stub(t: TestContext, respond: (url: URL) => Response | Promise<Response>) {
  let now = 0;
  t.mock.timers.enable({ apis: ["setTimeout"] });
  t.mock.method(performance, "now", () => now);
  const sentAt: number[] = [];
  const fetch = async (url: unknown) => {
    sentAt.push(now);
    return respond(new URL(`${url}`));
  };
  const advanceTo = async (time: number) => {
    for (await setImmediate(); now < time; await setImmediate()) {
      now += 250;
      t.mock.timers.tick(250);
    }
  };
  const client = new Client({ endpoints: ["http://node"], timeoutMs: 3_600_000, fetch });
  return { client, sentAt, advanceTo };
}

function result(allowed: boolean, window_ms = 0) {
  const outcome = { allowed, retry_after_ms: allowed ? 0 : 30_000 };
  const counts = { limit: 2, window_ms, remaining: 0, reset_after_ms: 60_000 };
  const decision = { policy: "p", source: "owner", shadow_denied: false, ...outcome, ...counts };
  return { ...outcome, decisions: [decision] };
}

const json = (status: number, body: unknown) => new Response(JSON.stringify(body), { status });
const reserved = () => json(201, { ...result(true), reservation: "token" });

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

test("a reservation without renewal reports its expiry", async (t) => {
  const { client, advanceTo } = stub(t, reserved);
  const { signal } = await client.reserve("p", "k", { ttlMs: 3000, autoRenew: false });
  await advanceTo(2750);
  assert.ok(signal.aborted);
});

test("a denial is cached for a second, and keeps its retry time", async (t) => {
  const { client, advanceTo } = stub(t, () => json(429, result(false, 60_000)));
  await advanceTo(250);
  await client.check("p", "k");
  await advanceTo(1000);
  assert.equal((await client.check("p", "k")).retryAfterMs, 29_250);
  await advanceTo(1250);
  assert.equal((await client.check("p", "k")).source, "owner");
});

test("a concurrency denial has no window, and is not cached", async (t) => {
  const { client } = stub(t, () => json(429, result(false)));
  await client.check("p", "k");
  const decision = await client.check("p", "k");
  assert.equal(decision.source, "owner");
  assert.equal(rateLimitHeaders(decision)["RateLimit-Policy"], '"p";q=2;qu="concurrent-requests"');
});

test("a listing continues after an empty page", async (t) => {
  const entry = { policy: "p", key: "k", limits: ["5/min"] };
  const { client } = stub(t, ({ search }) =>
    search.startsWith("?policy=p&cursor=second&")
      ? json(200, { overrides: [{ ...entry, expires_in_ms: 1500 }], next_cursor: null })
      : json(200, { overrides: [], next_cursor: "second" }),
  );
  const entries = [];
  for await (const each of client.listOverrides({ policy: "p" })) entries.push(each);
  assert.deepEqual(entries, [{ ...entry, expiresInMs: 1500 }]);
});

test("NaN is not sent as null, which would make a block permanent", async (t) => {
  const { client, sentAt } = stub(t, () => new Response(null, { status: 204 }));
  await assert.rejects(client.block("p", "k", { expiresInMs: Number.NaN }), /expiresInMs/);
  await assert.rejects(client.setUsage("p", "k", [null, Number.NaN]), /usage/);
  assert.deepEqual(sentAt, []);
});
