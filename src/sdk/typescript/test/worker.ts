// The application that workerd.test.ts runs. All requests share one client.

import { Client } from "distributed-rate-limiter";
import { rateLimit } from "distributed-rate-limiter/hono";
import { Hono } from "hono";

const limiter = new Client({
  timeoutMs: 60_000,
  onUnavailable: "allow",
  logger: { warn() {}, info() {} },
});
const app = new Hono();

const limit = rateLimit(limiter, { policy: "five", key: (c) => c.req.query("key") });
app.get("/limited", limit, (c) => c.text(`${c.get("rateLimit")?.decisions[0]?.source}`));

app.get("/abandon", async (c) => {
  const controller = new AbortController();
  const call = limiter.reserve("streams", "abandoned", {
    ttlMs: 3_600_000,
    signal: controller.signal,
  });
  controller.abort();
  return c.text(await call.catch((error) => error.name));
});

app.onError((error, c) => c.text(error.name, 500));

export default app;
