// Generates load for `tools/bench`, through this SDK or through ioredis.
// benches/compare/sdks.py describes the argument and the output.

import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "distributed-rate-limiter";
import { Redis } from "ioredis";

const options = JSON.parse(process.argv[2]);

async function measure(check, seconds) {
  const started = performance.now();
  const deadline = started + seconds * 1000;
  const cpuBefore = process.cpuUsage();
  let checks = 0;
  let allowed = 0;
  let totalLatencyMs = 0;

  const checkRandomKey = async () => {
    const key = `key-${Math.floor(Math.random() * options.keys)}`;
    const sent = performance.now();
    if (await check(key)) allowed++;
    totalLatencyMs += performance.now() - sent;
    checks++;
  };

  if (options.rate > 0) {
    const calls = [];
    for (let due = started; due < deadline; due += 1000 / options.rate) {
      const remainingMs = due - performance.now();
      if (remainingMs > 0) await sleep(remainingMs);
      calls.push(checkRandomKey());
    }
    await Promise.all(calls);
  } else {
    const caller = async () => {
      while (performance.now() < deadline) await checkRandomKey();
    };
    await Promise.all(Array.from({ length: options.in_flight }, caller));
  }

  const { user, system } = process.cpuUsage(cpuBefore);
  return {
    checks,
    allowed,
    seconds: (performance.now() - started) / 1000,
    total_latency_seconds: totalLatencyMs / 1000,
    cpu_seconds: (user + system) / 1e6,
  };
}

async function run(check) {
  for (const seconds of options.run_seconds) {
    console.log(JSON.stringify(await measure(check, seconds)));
  }
}

if (options.client === "redis") {
  const redis = new Redis(options.urls[0]);
  await run(async (key) => {
    const [, increment] = await redis.call("INCREX", key, ...options.increx_arguments);
    return increment === 1;
  });
  redis.disconnect();
} else {
  const client = new Client({ endpoints: options.urls });
  await run(async (key) => {
    const decision = await client.check("load", key);
    return decision.allowed;
  });
}
