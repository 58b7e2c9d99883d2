// The `fetch` function of the guide "Calling a rate-limited API".

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { type TestContext, test } from "node:test";
import { Client, RateLimitExceededError } from "distributed-rate-limiter";
import { startTestNode } from "distributed-rate-limiter/testing";
import { PACKAGE, PATIENT, REPOSITORY, times } from "./support.js";
import { throttledFetch } from "./throttled-fetch.js";

const EXAMPLE = `${REPOSITORY}src/sdk/python/examples/calling_an_api`;

/** Returns the URL of the guide's stub, which answers its first call with a 429. */
async function startProvider(t: TestContext, retryAfter: string): Promise<string> {
  const child = spawn("python3", [`${EXAMPLE}/provider.py`, retryAfter], {
    stdio: ["pipe", "pipe", "inherit"],
  });
  t.after(() => child.stdin.end());
  for await (const url of createInterface(child.stdout)) return url;
  throw new Error("the provider did not start");
}

test("the guide quotes the function", () => {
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

test("the function keeps within the provider's limits, and pauses when it is busy", async (t) => {
  const binaries = process.env.RATELIMIT_BIN_DIR ?? `${REPOSITORY}target/debug`;
  const policies = `${EXAMPLE}/limits.toml`;
  await using node = await startTestNode({ policies, binary: `${binaries}/ratelimitd` });
  await using limiter = new Client({ endpoints: [node.url], ...PATIENT });

  const complete = (url: string, stream = false) =>
    throttledFetch(limiter)(url, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify({ max_completion_tokens: 200, stream }),
    });
  const usedToday = async (policy: string) => {
    const [, daily] = (await limiter.usage(policy, "our-account")).limits;
    return daily?.used;
  };

  const provider = await startProvider(t, "0");
  assert.equal((await complete(provider)).status, 429);

  // The provider refuses more than 2 calls at a time, and more than 10 in a second.
  const calls = 12;
  let tokens = 0;
  for (const response of await times(calls, () => complete(provider))) {
    assert.equal(response.status, 200);
    tokens += (await response.json()).usage.total_tokens;
  }
  assert.equal(await usedToday("provider-requests"), 1 + calls);
  assert.equal(await usedToday("provider-tokens"), tokens);

  const stream = await complete(provider, true);
  assert.match(await stream.text(), /Hello/);
  const estimate = 200 + 10; // the longest answer, and a quarter of the request's 43 bytes
  assert.equal(await usedToday("provider-tokens"), tokens + estimate);

  const busyForAnHour = await startProvider(t, "3600");
  assert.equal((await complete(busyForAnHour)).status, 429);
  await assert.rejects(complete(busyForAnHour), RateLimitExceededError);
});
