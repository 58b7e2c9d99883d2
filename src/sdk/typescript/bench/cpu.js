// Measures the client's CPU time per check, beside ioredis running a Lua limiter:
//
//     node bench/cpu.js ENDPOINT REDIS_URL
//
// The node needs the policy `load`, as in tests/sdk/limits.toml.

import { Client } from "distributed-rate-limiter";
import { Redis } from "ioredis";

const [endpoint, redisUrl] = process.argv.slice(2);
const limiter = new Client({ endpoints: [endpoint] });
const fetchLimiter = new Client({ endpoints: [endpoint], fetch });
const redis = new Redis(redisUrl);
redis.defineCommand("limit", {
  numberOfKeys: 1,
  lua: `local count = redis.call("INCR", KEYS[1])
        if count == 1 then redis.call("PEXPIRE", KEYS[1], ARGV[1]) end
        return {count, redis.call("PTTL", KEYS[1])}`,
});

async function microsecondsPerCheck(check, inFlight) {
  const deadline = performance.now() + 3000;
  const start = process.cpuUsage();
  let count = 0;
  const caller = async () => {
    while (performance.now() < deadline) await check(`key-${count++ % 1000}`);
  };
  await Promise.all(Array.from({ length: inFlight }, caller));
  const { user, system } = process.cpuUsage(start);
  return (user + system) / count;
}

for (const [name, check] of Object.entries({
  "node:http": (key) => limiter.check("load", key),
  fetch: (key) => fetchLimiter.check("load", key),
  ioredis: (key) => redis.limit(key, 60_000),
})) {
  for (const inFlight of [1, 100]) {
    await microsecondsPerCheck(check, inFlight); // Warms up the compiler.
    const cost = await microsecondsPerCheck(check, inFlight);
    console.log(`${name}, ${inFlight} in flight: ${cost.toFixed(1)} µs per check`);
  }
}
redis.disconnect();
