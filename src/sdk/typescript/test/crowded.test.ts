// The middleware in sites with mounted applications, static files, error pages and cache headers.
// Each site is behind a load balancer that writes `address:port` into `X-Forwarded-For`.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { createReadStream } from "node:fs";
import http from "node:http";
import { relative } from "node:path";
import { after, describe, type TestContext, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import fastifyRateLimit, { normalizeIP } from "@fastify/rate-limit";
import { getRequestListener } from "@hono/node-server";
import { serveStatic } from "@hono/node-server/serve-static";
import { Client, withoutPort } from "distributed-rate-limiter";
import { rateLimit as limitExpress } from "distributed-rate-limiter/express";
import { RateLimitStore, sendUncached } from "distributed-rate-limiter/express-rate-limit";
import { rateLimit as limitFastify } from "distributed-rate-limiter/fastify";
import { createStore, keepRejectionsUncached } from "distributed-rate-limiter/fastify-rate-limit";
import { rateLimit as limitHono } from "distributed-rate-limiter/hono";
import express from "express";
import { ipKeyGenerator, rateLimit } from "express-rate-limit";
import fastify, { type FastifyRequest } from "fastify";
import { type Context, Hono } from "hono";
import { etag } from "hono/etag";
import { mount } from "hono/mount";
import { listen, PACKAGE, PATIENT, SILENT, startCluster } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const client = new Client({ endpoints: cluster.endpoints, ...PATIENT, ...SILENT });

const STATUSES = { "/": 200, "/v1": 200, "/package.json": 200, "/missing": 404, "/bug": 500 };
const PUBLIC = {
  "Cache-Control": "public, max-age=60",
  "CDN-Cache-Control": "max-age=60",
  "Surrogate-Control": "max-age=60",
};

/** A limit on the header `user` if the request has one, and otherwise on its address. */
interface Limit {
  policy: string;
  limit?: string;
}

type Site = (limit?: Limit) => Promise<http.RequestListener>;

const fail = () => assert.fail("a bug");
const reserveBlocked = () => client.reserve("three", "abuser");

const expressSite: Site = async (limit) => {
  const app = express().set("trust proxy", 1);
  app.use((_req, res, next) => {
    res.set(PUBLIC);
    next();
  });
  if (limit) app.use(limitExpress(client, { ...limit, key: (req) => req.get("user") ?? req.ip }));
  const errorPage: express.ErrorRequestHandler = (error, _req, res, _next) => {
    res.status(error.status ?? 500).send("our page");
  };
  const mounted = express().get("/", (_req, res) => res.send("mounted"));
  return app
    .get("/", (_req, res) => res.send("home"))
    .get("/bug", fail)
    .get("/reserve", (_req, _res, next) => reserveBlocked().catch(next))
    .use("/v1", mounted)
    .use(express.static(PACKAGE))
    .use((_req, res) => res.status(404).send("our page"))
    .use(errorPage);
};

const fastifySite: Site = async (limit) => {
  const app = fastify({ trustProxy: "127.0.0.1", pluginTimeout: 0 });
  app.addHook("onRequest", async (_request, reply) => void reply.headers(PUBLIC));
  // Like compression, this delays the end of every response.
  app.addHook("onSend", () => setImmediate());
  const key = (request: FastifyRequest) => request.headers.user?.toString() ?? request.ip;
  if (limit) app.addHook("onRequest", limitFastify(client, { ...limit, key }));
  await app
    .setNotFoundHandler((_request, reply) => reply.code(404).send("our page"))
    .setErrorHandler((_error, _request, reply) => reply.code(500).send("our page"))
    .get("/", () => "home")
    .get("/bug", fail)
    .get("/package.json", () => createReadStream(`${PACKAGE}/package.json`))
    .register(async (mounted) => void mounted.get("/", () => "mounted"), { prefix: "/v1" })
    .ready();
  return app.routing;
};

const honoSite: Site = async (limit) => {
  const app = new Hono().use(etag(), (c, next) => {
    for (const [name, value] of Object.entries(PUBLIC)) c.header(name, value);
    return next();
  });
  const address = (c: Context) => c.req.header("x-forwarded-for")?.split(",").at(-1)?.trim();
  if (limit)
    app.use(limitHono(client, { ...limit, key: (c) => c.req.header("user") ?? address(c) }));
  app
    .get("/", (c) => c.text("home"))
    .get("/bug", fail)
    .get("/reserve", async (c) => c.json(await reserveBlocked()))
    .all("/v1/*", mount(new Hono().get("/", (c) => c.text("mounted")).fetch))
    .use(serveStatic({ root: relative(".", PACKAGE) || "." }))
    .notFound((c) => c.text("our page", 404))
    .onError((_error, c) => c.text("our page", 500));
  return getRequestListener(app.fetch, { overrideGlobalObjects: false });
};

let port = 40_000;

async function serve(t: TestContext, site: Site, limit?: Limit) {
  const { url } = await listen(t, http.createServer(await site(limit)));
  return async (
    path: string,
    { address = "192.0.2.1", ...others }: Record<string, string> = {},
  ) => {
    const forwarded = { "x-forwarded-for": `203.0.113.9, ${address}:${port++}` };
    const response = await fetch(url + path, { headers: { ...forwarded, ...others } });
    const headers: Record<string, string> = {};
    response.headers.forEach((value, name) => {
      if (name !== "date") headers[name] = value;
    });
    return { status: response.status, headers, body: await response.text() };
  };
}

function assertUncached(reply: { status: number; headers: object }, status: number) {
  const caching = Object.keys(PUBLIC).map((name) => Reflect.get(reply.headers, name.toLowerCase()));
  assert.deepEqual([reply.status, ...caching], [status, "no-store", undefined, undefined]);
}

const perHour = (count: number): Limit => ({ policy: randomUUID(), limit: `${count}/hour` });

const SITES = { Express: expressSite, Fastify: fastifySite, Hono: honoSite };

for (const [name, site] of Object.entries(SITES)) {
  describe(`a crowded site with ${name}`, () => {
    test("counts every path once, and serves it as without a limit", async (t) => {
      const unlimited = await serve(t, site);
      const limited = await serve(t, site, perHour(Object.keys(STATUSES).length));
      for (const [path, status] of Object.entries(STATUSES)) {
        const reply = await limited(path);
        const { ratelimit, "ratelimit-policy": policy, ...headers } = reply.headers;
        assert.ok(ratelimit && policy, path);
        assert.deepEqual({ ...reply, headers }, { ...(await unlimited(path)), status });
      }
      for (const path of Object.keys(STATUSES)) assertUncached(await limited(path), 429);
    });

    test("drops the port from a client's address, and from no other key", async (t) => {
      const get = await serve(t, site, perHour(1));
      for (const [headers, ...expected] of [
        [{ address: "192.0.2.1" }, 200, 429],
        [{ address: "[2001:db8::1]" }, 200, 429],
        [{ user: "10.0.0.1:1" }, 200, 429],
        [{ user: "10.0.0.1:2" }, 200, 429],
      ] as const) {
        const statuses = [(await get("/", headers)).status, (await get("/", headers)).status];
        assert.deepEqual(statuses, expected, JSON.stringify(headers));
      }
    });

    test("lets no cache store a rejection", async (t) => {
      const get = await serve(t, site, { policy: "three" });
      assertUncached(await get("/", { user: "abuser" }), 429);
      assertUncached(await get("/", { user: "" }), 400);
      const misconfigured = await serve(t, site, { policy: "unknown" });
      assertUncached(await misconfigured("/"), 500);
    });
  });
}

/** The set-ups that the manual gives for the stores, with a limit of one request. */
const STORE_SITES: Record<string, Site> = {
  async "express-rate-limit"() {
    const limit = rateLimit({
      limit: 1,
      windowMs: 3_600_000,
      store: new RateLimitStore(client, { prefix: randomUUID() }),
      keyGenerator: (req) => ipKeyGenerator(withoutPort(req.ip ?? "")),
      handler: sendUncached,
      message: async () => "too many",
    });
    const cache: express.RequestHandler = (_req, res, next) => {
      res.set(PUBLIC);
      next();
    };
    return express()
      .set("trust proxy", 1)
      .get("/", cache, limit, (_req, res) => res.send("home"));
  },
  async "@fastify/rate-limit"() {
    const app = fastify({ trustProxy: "127.0.0.1", pluginTimeout: 0 });
    app.addHook("onRequest", async (_request, reply) => void reply.headers(PUBLIC));
    await app.register(fastifyRateLimit, {
      max: 1,
      timeWindow: "1 hour",
      store: createStore(client, { prefix: randomUUID() }),
      keyGenerator: (request) => normalizeIP(withoutPort(request.ip)),
    });
    await app
      .addHook("onSend", keepRejectionsUncached)
      .setErrorHandler((_error, _request, reply) => reply.code(429).send("too many"))
      .get("/", () => "home")
      .ready();
    return app.routing;
  },
};

for (const [name, site] of Object.entries(STORE_SITES)) {
  test(`with ${name}, a new port gets no new limit, and no cache stores the 429`, async (t) => {
    const get = await serve(t, site);
    for (const [first, second] of [
      ["192.0.2.1", "192.0.2.1"],
      ["[2001:db8::1]", "[2001:db8::2]"],
    ] as const) {
      const { status, headers } = await get("/", { address: first });
      assert.deepEqual([status, headers["cache-control"]], [200, PUBLIC["Cache-Control"]]);
      const denied = await get("/", { address: second });
      assertUncached(denied, 429);
      assert.equal(denied.body, "too many");
    }
  });
}

test("no cache may store the answer to a denial that a handler throws", async (t) => {
  const hono = await serve(t, honoSite, perHour(1));
  assertUncached(await hono("/reserve"), 429);

  const app = express().set("env", "test");
  app.use((_req, res, next) => {
    res.set("Cache-Control", "public");
    reserveBlocked().catch(next);
  });
  const get = await serve(t, async () => app);
  assertUncached(await get("/"), 429);
});
