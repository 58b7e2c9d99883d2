// Generates load for `tools/bench`, through this SDK or through rate-limiter-flexible.
// benches/compare/sdks.py describes the argument and the output.

import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "distributed-rate-limiter";
import * as forExpress from "distributed-rate-limiter/express";
import * as forFastify from "distributed-rate-limiter/fastify";
import express from "express";
import fastify from "fastify";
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

/** Returns a function that rejects if its key is denied. */
async function connectRedis() {
  // The SDK of another commit, which `tools/bench zones` can measure, may not have this package.
  const { RateLimiterRedis } = await import("rate-limiter-flexible");
  const limiter = new RateLimiterRedis({
    storeClient: new Redis(options.urls[0]),
    points: options.permits,
    duration: options.window_seconds,
  });
  return (key) => limiter.consume(key);
}

const keyOf = (request) => request.headers["x-user"];

async function createMiddleware({ rateLimit }) {
  if (options.client === "sdk") {
    return rateLimit(new Client({ endpoints: options.urls }), { policy: "load", key: keyOf });
  }
  const consume = await connectRedis();
  return (request, response, next) => {
    consume(keyOf(request)).then(
      () => next(),
      () => response.status(429).send(),
    );
  };
}

const [host, port] = options.address?.split(":") ?? [];
if (options.framework === "express") {
  const app = express();
  if (options.client !== "none") app.use(await createMiddleware(forExpress));
  app.get("/", (_req, res) => res.send("ok")).listen(Number(port), host);
} else if (options.framework === "fastify") {
  const app = fastify();
  if (options.client !== "none") app.addHook("onRequest", await createMiddleware(forFastify));
  await app.get("/", () => "ok").listen({ host, port: Number(port) });
} else if (options.client === "redis") {
  await run(await connectRedis());
  process.exit();
} else {
  const client = new Client({ endpoints: options.urls });
  await run(async (key) => {
    const decision = await client.check("load", key);
    return decision.allowed;
  });
}
