// The application that tests/sdk/acceptance.py puts under load.

import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "distributed-rate-limiter";
import { rateLimit } from "distributed-rate-limiter/express";
import express, { type Response } from "express";

const limiter = new Client({ timeoutMs: Number(process.env.TIMEOUT_MS), onUnavailable: "allow" });
const app = express();

const limit = rateLimit(limiter, { policy: "three-fail-open", key: (req) => `${req.query.key}` });
app.get("/limited", limit, (_req, res) => res.end());

app.get("/stream", async (req, res) => {
  const hangUp = new AbortController();
  res.on("close", () => hangUp.abort());
  try {
    await stream(`${req.query.key}`, res, hangUp.signal);
  } catch (error) {
    if (!hangUp.signal.aborted) throw error;
  }
});

async function stream(key: string, res: Response, signal: AbortSignal): Promise<void> {
  const options = { cost: 1000, ttlMs: 3_600_000, signal };
  await using reservation = await limiter.reserve("streams", key, options);
  let chunks = 0;
  try {
    while (chunks < 500) {
      chunks++;
      res.write("chunk\n");
      await sleep(20, undefined, { signal });
    }
    res.end();
  } finally {
    console.log(`real cost ${chunks}`);
    await reservation.settle(chunks);
  }
}

app.listen(Number(process.env.PORT), "127.0.0.1");
