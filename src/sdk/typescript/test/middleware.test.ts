// What the middleware tells a caller, with the real frameworks and a real node.

import assert from "node:assert/strict";
import http from "node:http";
import { after, describe, type TestContext, test } from "node:test";
import { getRequestListener } from "@hono/node-server";
import { Client, type Decision, type DenialCause, type Outcome } from "distributed-rate-limiter";
import {
  rateLimit as expressMiddleware,
  type Limiter,
  type RateLimitOptions,
  type Rejection,
} from "distributed-rate-limiter/express";
import { rateLimit as fastifyHook } from "distributed-rate-limiter/fastify";
import { rateLimit as honoMiddleware } from "distributed-rate-limiter/hono";
import express from "express";
import fastify, { type FastifyRequest } from "fastify";
import { Hono } from "hono";
import { HTTPException } from "hono/http-exception";
import { BURST, listen, PATIENT, REFUSING, SILENT, startCluster, times } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const { endpoints, admin_token: token } = cluster;
const admin = new Client({ endpoints, token, ...PATIENT, ...SILENT });

/** Has one middleware for each policy. A request's key is its `user` header. */
type Application = (
  limiter: Limiter,
  policies: string[],
  log?: (rejection: Rejection) => unknown,
) => http.RequestListener;

const withExpress: Application = (limiter, policies, log) => {
  const app = express().set("env", "test");
  for (const policy of policies) {
    const rule = { policy, key: (req: express.Request) => req.get("user") };
    const onRejected = (rejection: Rejection, _req: unknown, res: express.Response) => {
      log?.(rejection);
      res.send(rejection.message);
    };
    app.use(expressMiddleware(limiter, rule, log && { onRejected }));
  }
  return app
    .get("/", (_req, res) => res.send("ok"))
    .get("/own", (_req, res) => res.writeHead(201, { "x-own": "yes" }).end())
    .get("/redirect", (_req, res) => res.redirect("/"))
    .get("/forbidden", (_req, _res, next) => next(Object.assign(new Error(), { status: 403 })))
    .get("/bug", (_req, _res, next) => next(new Error("a bug")));
};

const withHono: Application = (limiter, policies, log) => {
  const app = new Hono();
  for (const policy of policies) {
    app.use(
      honoMiddleware(limiter, { policy, key: (c) => c.req.header("user") }, { onRejected: log }),
    );
  }
  app
    .get("/", (c) => c.text("ok"))
    .get("/own", () => new Response(null, { status: 201, headers: { "x-own": "yes" } }))
    // The headers of this response are immutable.
    .get("/redirect", () => Response.redirect("http://example.com/"))
    .get("/forbidden", () => Promise.reject(new HTTPException(403)))
    .get("/bug", () => Promise.reject(new Error("a bug")))
    .onError((error, c) =>
      error instanceof HTTPException ? error.getResponse() : c.text("", 500),
    );
  return getRequestListener(app.fetch, { overrideGlobalObjects: false });
};

const withFastify: Application = (limiter, policies, log) => {
  const app = fastify({ pluginTimeout: 0 });
  const onRejected = (rejection: Rejection) => {
    log?.(rejection);
    return { body: rejection.message };
  };
  for (const policy of policies) {
    const key = (request: FastifyRequest) => request.headers.user?.toString();
    app.addHook("onRequest", fastifyHook(limiter, { policy, key }, { onRejected }));
  }
  const isReady = app
    .get("/", () => "ok")
    .get("/own", (_request, reply) => void reply.hijack().raw.writeHead(201).end())
    .get("/redirect", (_request, reply) => reply.redirect("/"))
    .get("/forbidden", () => Promise.reject(Object.assign(new Error(), { statusCode: 403 })))
    .get("/bug", () => Promise.reject(new Error("a bug")))
    .ready();
  return (req, res) => isReady.then(() => app.routing(req, res));
};

async function serve(t: TestContext, listener: http.RequestListener) {
  const { url } = await listen(t, http.createServer(listener));
  return async (user: string, path = "/") => {
    const response = await fetch(url + path, { headers: { user }, redirect: "manual" });
    return { status: response.status, headers: response.headers, body: await response.text() };
  };
}

async function deniedAtNode(policy: string): Promise<number> {
  const metrics = await (await fetch(`${endpoints[0]}/metrics`)).text();
  const line = metrics
    .split("\n")
    .filter((each) => each.startsWith("ratelimit_denials_total{"))
    .find((each) => each.includes(`"${policy}"`) && each.includes('"over_limit"'));
  return Number(line?.split(" ").at(-1) ?? 0);
}

function denying(cause: DenialCause, retryAfterMs: number): Limiter {
  const decision: Decision = {
    policy: "stub",
    allowed: false,
    limit: 1,
    windowMs: 1000,
    remaining: 0,
    replenishAfterMs: retryAfterMs,
    resetAfterMs: retryAfterMs,
    retryAfterMs,
    source: "owner",
    shadowDenied: false,
    cause,
    limits: [],
  };
  return { admit: async () => ({ allowed: false, retryAfterMs, decisions: [decision] }) };
}

const APPLICATIONS = { Express: withExpress, Fastify: withFastify, Hono: withHono };

for (const [name, application] of Object.entries(APPLICATIONS)) {
  describe(`the ${name} middleware`, () => {
    test("tells a rate from a spent quota and from a block", async (t) => {
      const get = await serve(t, application(admin, ["three", "yearly"]));
      await admin.check("three", `${name}-fast`, { cost: 3 });
      await admin.check("yearly", `${name}-spent`, { cost: 3 });
      await admin.block("three", `${name}-blocked`, { note: "Fraud" });

      const bodyOf = async (user: string) => (await get(`${name}-${user}`)).body;
      assert.match(
        await bodyOf("fast"),
        /^Rate limit exceeded: 3\/hour\. Retry in (about )?\d+ minutes\.$/,
      );
      assert.match(
        await bodyOf("spent"),
        /^Rate limit exceeded: 3\/calendar-year\. Retry in (about )?\d+ /,
      );
      assert.equal(await bodyOf("blocked"), "Access is blocked.");
    });

    test("rounds the wait up, and takes an unknown cause for a block", async (t) => {
      const unknown = { type: "invented" } as unknown as DenialCause;
      for (const [retryAfterMs, wait] of [
        [1, "1 second"],
        [1001, "2 seconds"],
        [119_000, "119 seconds"],
        [119_001, "2 minutes"],
        [130_000, "3 minutes"],
        [3_630_000, "about 60 minutes"],
        [7_199_000, "120 minutes"],
        [87_120_000, "about 24 hours"],
        [87_300_000, "25 hours"],
        [7_200_000, "2 hours"],
        [169_200_000, "47 hours"],
        [172_800_000, "2 days"],
      ] as const) {
        const get = await serve(t, application(denying(unknown, retryAfterMs), ["stub"]));
        assert.equal((await get("anyone")).body, `Access is blocked. Retry in ${wait}.`);
      }
    });

    // Requests under `streams` hold a permit, which takes them down another path.
    for (const policy of ["api", "streams"]) {
      test(`puts the headers of ${policy} on errors and on a handler's own responses`, async (t) => {
        const get = await serve(t, application(admin, [policy]));
        const statuses = { own: 201, redirect: 302, forbidden: 403, missing: 404, bug: 500 };
        for (const [path, expected] of Object.entries(statuses)) {
          const { status, headers } = await get(name, `/${path}`);
          assert.equal(status, expected);
          assert.match(headers.get("ratelimit") ?? "", /^"[^,]+";r=(\d+);t=(\d+);a=\1;w=\2$/, path);
          assert.ok(headers.has("ratelimit-policy"), path);
        }
      });
    }

    test("shows a blocked caller none of an earlier middleware's permits", async (t) => {
      const get = await serve(t, application(admin, ["api", "three"]));
      const { headers } = await get("abuser");
      assert.equal(headers.get("ratelimit"), '"three";r=0;t=60;a=0;w=60');
      assert.match(headers.get("ratelimit-policy") ?? "", /"api";q=100;w=60/);
    });

    test("rejects a request without a key even during an outage", async (t) => {
      await using client = new Client({ endpoints: [REFUSING], onUnavailable: "allow", ...SILENT });
      const get = await serve(t, application(client, ["api"]));
      assert.equal((await get("")).status, 400);
    });

    test("lets a hook log the key and the cause", async (t) => {
      const logged: Rejection[] = [];
      const log = (rejection: Rejection) => logged.push(rejection);
      const get = await serve(t, application(admin, ["three"], log));
      const { status, body } = await get("abuser");
      assert.deepEqual([status, body], [429, "Access is blocked."]);
      assert.deepEqual(
        logged.map(({ denial, checks }) => [denial?.key, denial?.cause, checks?.[0]?.key]),
        [["abuser", { type: "policy_block" }, "abuser"]],
      );
    });

    for (const policy of ["three-fail-open", "llm"]) {
      test(`grants a flood nothing under ${policy}, and the node counts each denial`, async (t) => {
        const outcomes: Outcome[] = [];
        const onOutcome = (outcome: Outcome) => outcomes.push(outcome);
        const client = new Client({ endpoints, ...PATIENT, onUnavailable: "allow", onOutcome });
        const get = await serve(t, application(client, [policy]));
        const key = `${name}-flood`;
        await admin.charge(policy, key, { cost: 1000 });
        const deniedBefore = await deniedAtNode(policy);

        const requestsEach = 2;
        const callers = BURST / requestsEach;
        await times(callers, async () => {
          for (let i = 0; i < requestsEach; i++) assert.equal((await get(key)).status, 429);
        });
        const results = outcomes.map(({ result, degraded }) => (degraded ? "degraded" : result));
        assert.deepEqual(results, Array(BURST).fill("denied"));
        assert.equal((await deniedAtNode(policy)) - deniedBefore, BURST);
      });
    }
  });
}

test("an Express hook may respond later, however it declares its parameters", async (t) => {
  const middleware = expressMiddleware(
    admin,
    { policy: "three", key: () => "abuser" },
    { onRejected: (...args) => void setImmediate(() => args[2].send("rendered")) },
  );
  const get = await serve(t, express().use(middleware));
  const { status, body } = await get("anyone");
  assert.deepEqual([status, body], [429, "rendered"]);
});

test("an Express hook that sends nothing gets the default response", async (t) => {
  const hooks: RateLimitOptions["onRejected"][] = [
    (_rejection) => {},
    async (_rejection, _req) => {},
    (_rejection, _req, res) => res.set("X-Logged", "yes"),
    () => {},
  ];
  const rule = { policy: "three", key: () => "abuser" };
  const responses = hooks.map(async (onRejected) => {
    const get = await serve(t, express().use(expressMiddleware(admin, rule, { onRejected })));
    const { status, body } = await get("anyone");
    assert.deepEqual([status, body], [429, "Access is blocked."]);
  });
  await Promise.all(responses);
});

test("an Express hook that passes a request on leaves the response to its handler", async (t) => {
  const middleware = expressMiddleware(
    admin,
    { policy: "three", key: () => "abuser" },
    { onRejected: (_rejection, _req, _res, next) => next() },
  );
  // This outlasts the time that a hook has to respond.
  const slow: express.RequestHandler = (_req, res) => void setTimeout(() => res.send("slow"), 2500);
  const get = await serve(t, express().use(middleware, slow));
  assert.equal((await get("anyone")).body, "slow");
});

test("a hook can answer a missing key with 401, even if the rule needs a user", async (t) => {
  const needsUser = () => assert.fail("there is no user");
  const middleware = expressMiddleware(
    admin,
    { policy: needsUser, key: () => undefined, cost: needsUser, limit: needsUser },
    { onRejected: ({ error }, _req, res) => res.status(401).send(error?.code) },
  );
  const get = await serve(t, express().set("env", "test").use(middleware));
  const { status, body } = await get("");
  assert.deepEqual([status, body], [401, "key-empty"]);
});

describe("an error that a handler does not catch", () => {
  const rule = { policy: "streams", key: () => "uncaught" };
  const honoListener = (app: Hono) =>
    getRequestListener(app.fetch, { overrideGlobalObjects: false });
  const hosts: Record<string, (handler: () => Promise<never>) => Promise<http.RequestListener>> = {
    Express: async (handler) =>
      express()
        .set("env", "test")
        .use((_req, _res, next) => handler().catch(next)),
    Fastify: async (handler) => {
      const app = fastify({ pluginTimeout: 0 }).get("/", handler);
      await app.ready();
      return app.routing;
    },
    Hono: async (handler) => honoListener(new Hono().get("/", handler)),
    "Hono with onError": async (handler) => {
      const app = new Hono().get("/", honoMiddleware(admin, rule), handler);
      return honoListener(app.onError((_error, c) => c.text("", 500)));
    },
  };
  const offline = { endpoints: [REFUSING], timeoutMs: 20, ...SILENT };
  const reserving = (client: Client, policy: string) => async () => {
    await client.reserve(policy, "abuser");
    assert.fail("the reservation was granted");
  };

  for (const [name, host] of Object.entries(hosts)) {
    test(`is a 429 for a denial and a 503 for an outage in ${name}`, async (t) => {
      t.mock.method(console, "error", () => {});
      await using throwing = new Client(offline);
      await using failingClosed = new Client({ ...offline, onUnavailable: "deny" });
      for (const [handler, ...expected] of [
        [reserving(admin, "three"), 429, "60"],
        [reserving(failingClosed, "three"), 503, "1"],
        [reserving(throwing, "three"), 503, "1"],
        [reserving(admin, "missing"), 500, null],
      ] as const) {
        const get = await serve(t, await host(handler));
        const { status, headers, body } = await get("anyone");
        assert.deepEqual([status, headers.get("retry-after")], expected);
        assert.doesNotMatch(body, /abuser/);
      }
    });
  }

  test("keeps the response that Hono's onError has chosen for it", async () => {
    const app = new Hono()
      .get("/", honoMiddleware(admin, rule), reserving(admin, "three"))
      .onError((_error, c) => c.body(null, 402));
    assert.equal((await app.request("/")).status, 402);
  });
});
