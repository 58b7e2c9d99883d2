// The hook of the guide "Calling a rate-limited API".

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import http from "node:http";
import { test } from "node:test";
import { Client, RateLimitExceededError } from "distributed-rate-limiter";
import { startTestNode } from "distributed-rate-limiter/testing";
import { listen, PACKAGE, PATIENT, REPOSITORY } from "./support.js";
import { throttledFetch } from "./throttled-fetch.js";

test("the guide quotes the hook", () => {
  const guide = readFileSync(`${REPOSITORY}src/docs/guides/calling-an-api.md`, "utf8");
  assert.ok(guide.includes(readFileSync(`${PACKAGE}/test/throttled-fetch.ts`, "utf8")));
});

test("a denial's message has a readable retry time", () => {
  for (const [retryAfterMs, expected] of [
    [250, "250 ms"],
    [12_500, "12.5 s"],
    [3_600_000, "1 h"],
    [321_344_090, "3 d 17 h"],
  ] as const) {
    const { message } = new RateLimitExceededError({ allowed: false, retryAfterMs, decisions: [] });
    assert.ok(message.endsWith(`retry in ${expected}`), message);
  }
});

test("the hook counts every attempt, and sends none during a pause", async (t) => {
  const binaries = process.env.RATELIMIT_BIN_DIR ?? `${REPOSITORY}target/debug`;
  const policies = `${REPOSITORY}src/sdk/python/examples/calling_an_api/limits.toml`;
  await using node = await startTestNode({ policies, binary: `${binaries}/ratelimitd` });
  await using limiter = new Client({ endpoints: [node.url], ...PATIENT });

  const retryAfters = ["0", undefined, "3600"];
  let calls = 0;
  const provider = http.createServer((_, response) => {
    const retryAfter = retryAfters[calls++];
    if (retryAfter) response.writeHead(429, { "retry-after": retryAfter });
    response.end();
  });
  const { url } = await listen(t, provider);

  const throttled = throttledFetch(limiter, "our-account");
  for (const status of [429, 200, 429]) assert.equal((await throttled(url)).status, status);
  await assert.rejects(throttled(url), RateLimitExceededError);
  assert.equal(calls, 3);

  await using admin = new Client({ endpoints: [node.url], token: node.adminToken, ...PATIENT });
  await admin.unblock("provider-requests", "our-account");
  const [, daily] = (await limiter.usage("provider-requests", "our-account")).limits;
  assert.equal(daily?.used, 3);
});
