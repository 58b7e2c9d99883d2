// Mistakes that plain JavaScript permits.

import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";
import { Client } from "distributed-rate-limiter";
import { rateLimit } from "distributed-rate-limiter/hono";
import { startTestNode } from "distributed-rate-limiter/testing";
import { Hono } from "hono";
import { SILENT } from "./support.js";

const endpoints = ["http://node"];
const check = { policy: "p", key: "k" };
// Any request that is sent fails with a `ProtocolError`.
const client = new Client({
  endpoints,
  fetch: async () => new Response(),
  onUnavailable: "allow",
  ...SILENT,
});

function call(method: string, args: readonly unknown[]): Promise<unknown> {
  const result = Reflect.get(client, method).apply(client, args);
  return method.startsWith("list") ? result.next() : result;
}

function assertRefused(method: string, args: readonly unknown[], message: RegExp) {
  return assert.rejects(
    call(method, args),
    { name: "TypeError", message },
    inspect([method, args]),
  );
}

/** The arguments that precede each method's options. */
const ARGUMENTS = {
  check: ["p", "k"],
  checkAll: [[check]],
  peek: ["p", "k"],
  charge: ["p", "k"],
  wait: ["p", "k"],
  waitAll: [[check]],
  pause: ["p", "k", 1],
  reserve: ["p", "k"],
  reserveAll: [[check]],
  usage: ["p", "k"],
  reset: ["p", "k"],
  setUsage: ["p", "k", [1]],
  setOverride: ["p", "k", { tier: "pro" }],
  block: ["p", "k"],
  unblock: ["p", "k"],
  getOverride: ["p", "k"],
  deleteOverride: ["p", "k"],
  listOverrides: [],
  listUsage: ["p"],
  getPolicies: [],
  putPolicies: [{ toml: "", etag: "1" }],
};

test("every method refuses unknown options, and anything else in their place", async () => {
  for (const [method, args] of Object.entries(ARGUMENTS)) {
    await assertRefused(method, [...args, { costs: 5 }], /has no option "costs"/);
    for (const options of [5, "1h", null, [], new Date(), new AbortController().signal]) {
      await assertRefused(method, [...args, options], new RegExp(`^${method} needs an object`));
    }
    const valid = method === "deleteOverride" ? { layer: "block" } : {};
    await assert.rejects(call(method, [...args, valid]), { name: "ProtocolError" });
  }
});

test("arguments of the wrong type are refused by name", async () => {
  for (const [method, args, message] of [
    ["check", ["p", 42], /"key"/],
    ["check", ["p", "k", { cost: "5" }], /"cost"/],
    ["check", ["p", "k", { signal: new AbortController() }], /"signal"/],
    ["checkAll", [check], /"checks"/],
    ["checkAll", [[{ ...check, weight: 5 }]], /"weight"/],
    ["chargeAll", [[{ ...check, weight: 5 }]], /"weight"/],
    ["admit", [[check]], /"isOpen"/],
    ["reserve", ["p", "k", { autoRenew: "false" }], /"autoRenew"/],
    ["reserveAll", [[check], { cost: 5 }], /"cost"/],
    ["settle", [undefined, 5], /"token"/],
    ["settle", ["", { cost: 5 }], /"costs"/],
    ["cancel", [{}], /"token"/],
    ["pause", ["p", "k", { seconds: 60 }], /"duration"/],
    ["reset", [undefined, "k"], /"policy"/],
    ["setUsage", ["p", "k", 5], /"used"/],
    ["setOverride", ["p", "k", "pro"], /needs an object/],
    ["setOverride", ["p", "k", { tier: "pro", layer: "temporary" }], /"layer"/],
    ["setOverride", ["p", "k", { clear: ["expires_in_ms"] }], /"clear"/],
    ["deleteOverride", ["p", "k", {}], /"layer"/],
    ["putPolicies", [{ toml: "" }], /"etag"/],
  ] as const) {
    await assertRefused(method, args, message);
  }
  await assert.rejects(client.reserve("p", "k", { ttlMs: Number.NaN }), RangeError);
});

test("a method without options refuses further arguments", async () => {
  await assertRefused("chargeAll", [[check], { cost: 5 }], /too many arguments/);
  await assertRefused("admit", [[check], () => true, { cost: 5 }], /no option "cost"/);
  await assertRefused("settle", ["token", 5, 6], /too many arguments/);
  await assertRefused("cancel", ["token", 5], /too many arguments/);
});

test("a changed copy of an override can be set", async () => {
  const copy = { ...check, layer: "permanent", automatic: false, tier: "pro", note: "new" };
  await assert.rejects(client.setOverride("p", "k", copy), { name: "ProtocolError" });
});

test("a signal or a limit of null is left out", async () => {
  const requests: string[] = [];
  const recording: typeof fetch = async (url, init) => {
    requests.push(`${url} ${init?.body}`);
    return new Response();
  };
  for (const method of ["check", "peek", "wait", "reserve", "usage", "reset"] as const) {
    await using client = new Client({ endpoints, fetch: recording, ...SILENT });
    const options = { signal: null, limit: null } as never;
    await assert.rejects(client[method]("p", "k", options), { name: "ProtocolError" });
  }
  assert.doesNotMatch(requests.join(), /limit/);
});

test("an object that an end user could send names no key", async () => {
  const entry = { ...check, layer: "block", automatic: false };
  for (const key of [{ keyHash: "hash:0" }, entry, {}, ["k"], null, undefined]) {
    await assertRefused("unblock", ["p", key], /the key must be a string/);
  }
});

test("a client refuses unknown options and wrong types", () => {
  for (const [options, message] of [
    ["http://node", /needs an object/],
    [{ endpoints, timeout: 5 }, /"timeout"/],
    [{ endpoints, tls: { caFile: "ca.pem" } }, /"caFile"/],
    [{ endpoints, logger: console.log }, /"warn"/],
    [{ endpoints, onOutcome: true }, /"onOutcome"/],
    [{ endpoints, denialCacheSize: Number.NaN }, /denialCacheSize/],
  ] as const) {
    assert.throws(() => Reflect.construct(Client, [options]), message);
  }
});

test("only true exempts a request from a rule", async () => {
  const respond = async (result: unknown) => {
    const limit = rateLimit(client, { policy: "p", key: () => "k", skip: () => result as boolean });
    const app = new Hono().get("/", limit, (c) => c.text("exempt"));
    app.onError((error, c) => c.text(error.name));
    return (await app.request("/")).text();
  };
  for (const result of [true, Promise.resolve(true)]) assert.equal(await respond(result), "exempt");
  for (const result of [false, undefined]) assert.equal(await respond(result), "ProtocolError");
  for (const result of [() => false, "false", []]) assert.equal(await respond(result), "TypeError");
});

test("a test node refuses a path in place of its options", async () => {
  await assert.rejects(startTestNode("limits.toml" as never), /needs an object/);
});
