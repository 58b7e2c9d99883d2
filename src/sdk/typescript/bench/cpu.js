// Generates load for `tools/bench sdks`, through this SDK or through ioredis.
// benches/compare/sdks.py describes the argument and the output.

import { Client } from "distributed-rate-limiter";
import { Redis } from "ioredis";

const options = JSON.parse(process.argv[2]);

async function measure(check, seconds) {
  const started = performance.now();
  const deadline = started + seconds * 1000;
  const cpuBefore = process.cpuUsage();
  let checks = 0;
  let allowed = 0;

  const caller = async () => {
    while (performance.now() < deadline) {
      const key = `key-${Math.floor(Math.random() * options.keys)}`;
      if (await check(key)) allowed++;
      checks++;
    }
  };
  await Promise.all(Array.from({ length: options.in_flight }, caller));

  const { user, system } = process.cpuUsage(cpuBefore);
  return {
    checks,
    allowed,
    seconds: (performance.now() - started) / 1000,
    cpu_seconds: (user + system) / 1e6,
  };
}

async function run(check) {
  for (const seconds of options.run_seconds) {
    console.log(JSON.stringify(await measure(check, seconds)));
  }
}

if (options.client === "redis") {
  const redis = new Redis(options.url);
  await run(async (key) => {
    const [, increment] = await redis.call("INCREX", key, ...options.increx_arguments);
    return increment === 1;
  });
  redis.disconnect();
} else {
  const client = new Client({ endpoints: [options.url] });
  await run(async (key) => {
    const decision = await client.check("load", key);
    return decision.allowed;
  });
}
