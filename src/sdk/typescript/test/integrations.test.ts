import assert from "node:assert/strict";
import http from "node:http";
import { after, describe, type TestContext, test } from "node:test";
import fastifyRateLimit from "@fastify/rate-limit";
import { getRequestListener } from "@hono/node-server";
import { Client, type ClientOptions } from "distributed-rate-limiter";
import { rateLimit as expressMiddleware } from "distributed-rate-limiter/express";
import { RateLimitStore, type StoreOptions } from "distributed-rate-limiter/express-rate-limit";
import { createStore } from "distributed-rate-limiter/fastify-rate-limit";
import { rateLimit as honoMiddleware } from "distributed-rate-limiter/hono";
import express from "express";
import { type Options, rateLimit } from "express-rate-limit";
import Fastify from "fastify";
import { Hono } from "hono";
import { listen, PATIENT, REFUSING, startCluster, times, until } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const { endpoints, admin_token: token } = cluster;
const observer = new Client({ endpoints, token, ...PATIENT });

type Application = (client: Client) => http.RequestListener | Promise<http.RequestListener>;

/** Starts two instances, and returns a function that sends requests to them in turn. */
async function deploy(t: TestContext, application: Application, options?: Partial<ClientOptions>) {
  const instances = await times(2, async () => {
    const client = new Client({ endpoints, ...PATIENT, ...options });
    return listen(t, http.createServer(await application(client)));
  });
  let turn = 0;
  return async (user: string, path = "/") => {
    const response = await fetch(instances[turn++ % 2]?.url + path, { headers: { user } });
    return { status: response.status, headers: response.headers, body: await response.text() };
  };
}

function tally(responses: { status: number }[]): Record<number, number> {
  const counts: Record<number, number> = {};
  for (const { status } of responses) counts[status] = (counts[status] ?? 0) + 1;
  return counts;
}

function expressApp(middleware: express.RequestHandler) {
  return express()
    .set("env", "test")
    .use(middleware)
    .get("/", (_req, res) => res.send("ok"))
    .get("/fail", (_req, res) => res.sendStatus(500));
}

const withExpress: Application = (client) =>
  expressApp(
    expressMiddleware(
      client,
      [
        {
          policy: "five",
          key: (req) => req.get("user"),
          skip: (req) => req.get("user") === "root",
        },
        { policy: "tokens", key: async (req) => req.get("user"), cost: () => 10 },
      ],
      { onRejected: ({ status }, _req, res) => res.json({ rejected: status }) },
    ),
  );

const withHono: Application = (client) => {
  const middleware = honoMiddleware(
    client,
    [
      {
        policy: "five",
        key: (c) => c.req.header("user"),
        skip: (c) => c.req.header("user") === "root",
      },
      { policy: "tokens", key: async (c) => c.req.header("user"), cost: () => 10 },
    ],
    { onRejected: ({ status }, c) => c.json({ rejected: status }) },
  );
  const app = new Hono().use(middleware).get("/", () => new Response("ok"));
  return getRequestListener(app.fetch, { overrideGlobalObjects: false });
};

function withStore(options: Partial<Options> = {}, storeOptions?: StoreOptions): Application {
  return (client) => {
    const store = new RateLimitStore(client, storeOptions);
    const keyGenerator = (req: express.Request) => req.get("user") ?? "";
    return expressApp(
      rateLimit({ limit: 5, windowMs: 3_600_000, keyGenerator, store, ...options }),
    );
  };
}

const withFastify: Application = async (client) => {
  const app = Fastify();
  await app.register(fastifyRateLimit, {
    max: 5,
    timeWindow: "1 hour",
    keyGenerator: (request) => String(request.headers.user),
    store: createStore(client),
  });
  app.get("/", async () => "ok");
  for (const path of ["/a", "/b"])
    app.get(path, { config: { rateLimit: { max: 2 } } }, async () => "ok");
  const limiter = app.createRateLimit();
  app.get("/peek", { config: { rateLimit: false } }, (request) =>
    limiter(request, { increment: false }),
  );
  await app.ready();
  return app.routing;
};

for (const [name, application] of Object.entries({ Express: withExpress, Hono: withHono })) {
  describe(`${name} middleware`, () => {
    test("passes exactly the limit, and counts all rules or none", async (t) => {
      const get = await deploy(t, application);
      const { headers } = await get(name);
      assert.equal(headers.get("ratelimit-policy"), '"five";q=5;w=3600, "tokens";q=1000;w=3600');
      assert.match(headers.get("ratelimit") ?? "", /^"five";r=4;t=\d+, "tokens";r=990;t=\d+$/);
      assert.deepEqual(tally(await times(40, () => get(name))), { 200: 4, 429: 36 });
      const denied = await get(name);
      assert.equal(denied.body, '{"rejected":429}');
      const retryAfter = denied.headers.get("retry-after");
      assert.ok(denied.headers.get("ratelimit")?.startsWith(`"five";r=0;t=${retryAfter},`));
      assert.equal((await observer.usage("tokens", name))[0]?.used, 50);
    });

    test("skips rules, and rejects invalid keys", async (t) => {
      const get = await deploy(t, application);
      assert.deepEqual(tally(await times(10, () => get("root"))), { 200: 10 });
      assert.deepEqual(tally([await get(""), await get("k".repeat(300))]), { 400: 2 });
    });
  });
}

test("the middleware answers a cost above the limit with 400", async (t) => {
  const rule = { policy: "five", key: () => "costly", cost: 6 };
  const get = await deploy(t, (client) => expressApp(expressMiddleware(client, rule)));
  assert.equal((await get("costly")).status, 400);
});

describe("express-rate-limit store", () => {
  for (const [user, application] of Object.entries({
    "an inline limit": withStore(),
    "a configured policy": withStore({}, { policy: "five" }),
    skipFailedRequests: withStore({ skipFailedRequests: true }),
  })) {
    test(`passes exactly the limit with ${user}`, async (t) => {
      const get = await deploy(t, application, { denialCacheSize: 0 });
      assert.equal((await get(user)).headers.get("x-ratelimit-remaining"), "4");
      const responses = await times(50, () => get(user));
      for (let i = 0; i < 20; i++) responses.push(await get(user));
      assert.deepEqual(tally(responses), { 200: 4, 429: 66 });
      assert.ok(Number((await get(user)).headers.get("retry-after")) > 3000);
    });
  }

  for (const [option, skipped, counted, status] of [
    ["skipFailedRequests", "/fail", "/", 200],
    ["skipSuccessfulRequests", "/", "/fail", 500],
  ] as const) {
    test(`refunds only the requests that ${option} skips`, async (t) => {
      const get = await deploy(t, withStore({ [option]: true }, { policy: "five" }));
      await times(5, (index) => get(option, index < 3 ? skipped : counted));
      await until(async () => (await observer.usage("five", option))[0]?.used === 2);
      assert.deepEqual(tally(await times(20, () => get(option, counted))), {
        [status]: 3,
        429: 17,
      });
    });
  }

  test("reads and resets a key", async () => {
    const store = new RateLimitStore(observer);
    const middleware = rateLimit({ limit: 5, store });
    await times(2, () => store.increment("reset"));
    assert.equal((await middleware.getKey("reset"))?.totalHits, 2);
    await middleware.resetKey("reset");
    assert.equal((await middleware.getKey("reset"))?.totalHits, 0);
  });
});

test("the @fastify/rate-limit store passes exactly the limit of each route", async (t) => {
  const get = await deploy(t, withFastify);
  assert.equal((await get("u")).headers.get("x-ratelimit-remaining"), "4");
  assert.equal(JSON.parse((await get("u", "/peek")).body).remaining, 4);
  assert.deepEqual(tally(await times(40, () => get("u"))), { 200: 4, 429: 36 });
  assert.ok(Number((await get("u")).headers.get("retry-after")) > 3000);
  for (const path of ["/a", "/b"]) {
    assert.deepEqual(tally(await times(10, () => get("u", path))), { 200: 2, 429: 8 });
  }
});

test("the stores limit keys that a node would reject", async (t) => {
  const long = "k".repeat(300);
  for (const application of [withStore({ passOnStoreError: true }), withFastify]) {
    const get = await deploy(t, application);
    for (const user of [`${long}a`, `${long}b`, ""]) {
      assert.deepEqual(tally(await times(8, () => get(user))), { 200: 5, 429: 3 });
    }
  }
  const get = await deploy(t, withFastify);
  assert.equal(JSON.parse((await get(`${long}a`, "/peek")).body).remaining, 0);
});

test("an outage is a 503 unless it is allowed", async (t) => {
  for (const application of [withExpress, withHono, withStore(), withFastify]) {
    for (const [onUnavailable, status] of [
      ["throw", 503],
      ["deny", 503],
      ["allow", 200],
    ] as const) {
      const get = await deploy(t, application, { endpoints: [REFUSING], onUnavailable });
      const response = await get("outage");
      assert.deepEqual([response.status, response.headers.get("ratelimit")], [status, null]);
    }
  }
});
