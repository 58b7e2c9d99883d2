import assert from "node:assert/strict";
import http from "node:http";
import net from "node:net";
import { after, describe, type TestContext, test } from "node:test";
import { createAdaptorServer, getRequestListener } from "@hono/node-server";
import { Client, type ClientOptions } from "distributed-rate-limiter";
import {
  rateLimit as expressMiddleware,
  type Limiter,
  limitUpgrades,
  type Rule,
} from "distributed-rate-limiter/express";
import { RateLimitStore } from "distributed-rate-limiter/express-rate-limit";
import { createStore } from "distributed-rate-limiter/fastify-rate-limit";
import { rateLimit as honoMiddleware } from "distributed-rate-limiter/hono";
import express from "express";
import { rateLimit } from "express-rate-limit";
import { type Context, Hono, type MiddlewareHandler } from "hono";
import { WebSocket, WebSocketServer } from "ws";
import { listen, PATIENT, REFUSING, SILENT, startCluster, times, until } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const { endpoints, admin_token: token } = cluster;
const observer = new Client({ endpoints, token, ...PATIENT, ...SILENT });

type Application = (client: Client) => http.RequestListener | Promise<http.RequestListener>;

/** Starts two instances, and returns a function that sends requests to them in turn. */
async function deploy(t: TestContext, application: Application, options?: Partial<ClientOptions>) {
  const instances = await times(2, async () => {
    const client = new Client({ endpoints, ...PATIENT, ...SILENT, ...options });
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
    .get("/", (_req, res) => res.send("ok"));
}

function honoApp(middleware: MiddlewareHandler) {
  const app = new Hono().use(middleware).get("/", () => new Response("ok"));
  return getRequestListener(app.fetch, { overrideGlobalObjects: false });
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
  return honoApp(middleware);
};

for (const [name, application] of Object.entries({ Express: withExpress, Hono: withHono })) {
  describe(`${name} middleware`, () => {
    test("passes exactly the limit, and counts all rules or none", async (t) => {
      const get = await deploy(t, application);
      const { headers } = await get(name);
      assert.equal(headers.get("ratelimit-policy"), '"five";q=5;w=3600, "tokens";q=1000;w=3600');
      assert.match(
        headers.get("ratelimit") ?? "",
        /^"five";r=4;t=(\d+);a=4;w=\1, "tokens";r=990;t=(\d+);a=990;w=\2$/,
      );
      assert.deepEqual(tally(await times(40, () => get(name))), { 200: 4, 429: 36 });
      const denied = await get(name);
      assert.equal(denied.body, '{"rejected":429}');
      const retryAfter = denied.headers.get("retry-after");
      assert.ok(denied.headers.get("ratelimit")?.startsWith(`"five";r=0;t=${retryAfter};a=0;`));
      assert.equal((await observer.usage("tokens", name)).limits[0]?.used, 50);
    });

    test("skips rules, and rejects invalid keys", async (t) => {
      const get = await deploy(t, application);
      assert.deepEqual(tally(await times(10, () => get("root"))), { 200: 10 });
      assert.deepEqual(tally([await get(""), await get("k".repeat(300))]), { 400: 2 });
    });
  });
}

/** Serves the same rule with Express and with Hono. Its functions receive the `user` header. */
function withRule(
  rule: {
    policy: string;
    key?(user: string): string;
    cost?(user: string): number;
    limit?(user: string): Promise<string>;
  },
  options: { headers?: boolean } = {},
): ((limiter: Limiter) => http.RequestListener)[] {
  const adapt = <Request>(
    framework: string,
    userOf: (request: Request) => string,
  ): Rule<Request> => ({
    policy: rule.policy,
    key: (request) => rule.key?.(userOf(request)) ?? `${framework} ${userOf(request)}`,
    cost: (request) => rule.cost?.(userOf(request)) ?? 1,
    limit: (request) => rule.limit?.(userOf(request)),
  });
  const expressRule = adapt("Express", (req: express.Request) => `${req.get("user")}`);
  const honoRule = adapt("Hono", (c: Context) => `${c.req.header("user")}`);
  return [
    (limiter) => expressApp(expressMiddleware(limiter, expressRule, options)),
    (limiter) => honoApp(honoMiddleware(limiter, honoRule, options)),
  ];
}

test("the middleware answers an invalid key or cost with 400", async (t) => {
  for (const [rule, values] of [
    [{ cost: Number }, ["6", "-1", "0.5", "many"]],
    [{ key: JSON.parse }, ['["a", "b"]', "{}", '"\\ud800"', '""']],
  ] as const) {
    for (const application of withRule({ policy: "five", ...rule })) {
      const get = await deploy(t, application, { onUnavailable: "allow" });
      for (const value of values) {
        const { status, body } = await get(value);
        assert.equal(status, 400, value);
        assert.match(body, /Send the API key/);
      }
    }
  }
});

test("the middleware takes a function as the limit", async (t) => {
  const limit = async (user: string) => (user === "pro" ? "4/hour" : "2/hour");
  for (const application of withRule({ policy: "five", limit })) {
    const get = await deploy(t, application);
    assert.deepEqual(tally(await times(6, () => get("free"))), { 200: 2, 429: 4 });
    assert.deepEqual(tally(await times(6, () => get("pro"))), { 200: 4, 429: 2 });
  }
});

test("the middleware can omit all headers but Retry-After", async (t) => {
  for (const application of withRule({ policy: "five", cost: () => 5 }, { headers: false })) {
    const get = await deploy(t, application);
    for (const expected of [[], ["retry-after"]]) {
      const { headers } = await get("discreet");
      assert.deepEqual(
        ["ratelimit", "ratelimit-policy", "retry-after"].filter((name) => headers.has(name)),
        expected,
      );
    }
  }
});

test("the middleware answers 503 if there is no room for a new key", async (t) => {
  let keys = 0;
  for (const application of withRule({ policy: "one-key" })) {
    const get = await deploy(t, () => application(observer));
    await until(async () => {
      const { status } = await get(`new-${keys++}`);
      assert.notEqual(status, 500);
      return status === 503;
    });
  }
});

test("the middleware takes a stub", async (t) => {
  const stub: Limiter = {
    admit: async () => ({ allowed: false, retryAfterMs: 7000, decisions: [] }),
  };
  for (const application of withRule({ policy: "five" })) {
    const get = await deploy(t, () => application(stub));
    const { status, headers } = await get("stubbed");
    assert.deepEqual([status, headers.get("retry-after")], [429, "7"]);
  }
});

test("the middleware refuses unknown and invalid options at start", () => {
  const rule = { policy: "five", key: () => "key" };
  for (const middleware of [expressMiddleware, honoMiddleware]) {
    for (const [args, message] of [
      [[rule], /must be a Client/],
      [[observer], /a rule needs an object/],
      [[observer, []], /at least one rule/],
      [[observer, { ...rule, max: 2 }], /no option "max"/],
      [[observer, [rule, { policy: "five" }]], /"key" of a rule/],
      [[observer, { ...rule, policy: "" }], /"policy" of a rule/],
      [[observer, { ...rule, limit: 2 }], /"limit" of a rule/],
      [[observer, { ...rule, limit: [] }], /"limit" of a rule/],
      [[observer, { ...rule, cost: -1 }], /"cost" of a rule/],
      [[observer, rule, { limit: "2/hour" }], /no option "limit"/],
      [[observer, rule, { headers: "false" }], /"headers" of rateLimit/],
    ] as const) {
      assert.throws(() => Reflect.apply(middleware, undefined, args), message);
    }
  }
});

describe("WebSocket handshakes", () => {
  const HANDSHAKE =
    "GET / HTTP/1.1\r\nHost: test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";

  /** Returns the server's echo of a message, or the status of its refusal. */
  function connect(url: string, address: string): Promise<string | number | undefined> {
    const socket = new WebSocket(url, { headers: { "x-forwarded-for": address } });
    return new Promise((resolve, reject) => {
      socket.on("open", () => socket.send("echo"));
      socket.on("message", (data) => resolve(`${data}`));
      socket.on("unexpected-response", (_request, response) =>
        resolve(response.resume().statusCode),
      );
      socket.on("error", reject);
    });
  }

  async function assertLimitedToTwo(url: string) {
    const results = await times(5, () => connect(url, "192.0.2.1"));
    assert.deepEqual(results.sort(), [429, 429, 429, "echo", "echo"]);
    assert.equal(await connect(url, "192.0.2.2"), "echo");
  }

  function serveExpress(t: TestContext, middleware: express.RequestHandler) {
    const app = expressApp(middleware).set("trust proxy", 1);
    const server = http.createServer(app);
    const sockets = new WebSocketServer({ noServer: true });
    const echo = (socket: WebSocket) => socket.on("message", (data) => socket.send(data));
    const listener = limitUpgrades(app, middleware, (...handshake) =>
      sockets.handleUpgrade(...handshake, echo),
    );
    server.on("upgrade", listener);
    return listen(t, server);
  }

  test("are limited with Express", async (t) => {
    const rule = { policy: "express-ws", limit: "2/hour", key: (req: express.Request) => req.ip };
    const { url } = await serveExpress(t, expressMiddleware(observer, rule));
    await assertLimitedToTwo(url);
  });

  test("are limited with express-rate-limit in a router", async (t) => {
    const store = new RateLimitStore(observer);
    const router = express
      .Router()
      .use("/chat", rateLimit({ limit: 2, windowMs: 3_600_000, store }));
    const { url } = await serveExpress(t, router);
    await assertLimitedToTwo(`${url}/chat`);
    assert.equal(await connect(url, "192.0.2.1"), "echo");
  });

  test("are limited with Hono", async (t) => {
    const { upgradeWebSocket } = await import("@hono/node-server");
    if (!upgradeWebSocket) return t.skip("@hono/node-server 1 has no WebSockets");
    const key = (c: Context) => c.req.header("x-forwarded-for");
    const app = new Hono()
      .use(honoMiddleware(observer, { policy: "hono-ws", limit: "2/hour", key }))
      .get(
        "/",
        upgradeWebSocket(() => ({ onMessage: ({ data }, socket) => socket.send(`${data}`) })),
      );
    const websocket = { server: new WebSocketServer({ noServer: true }) };
    const server = createAdaptorServer({
      fetch: app.fetch,
      websocket,
      overrideGlobalObjects: false,
    });
    await assertLimitedToTwo((await listen(t, server)).url);
  });

  test("are refused if the middleware fails", async (t) => {
    const rule = { policy: "typo", key: () => "key" };
    const { url } = await serveExpress(t, expressMiddleware(observer, rule));
    assert.equal(await connect(url, "192.0.2.1"), 500);
  });

  test("that are reset or pipelined do not end the process", async (t) => {
    const waiting: express.Request[] = [];
    const { url, server } = await serveExpress(t, (req) => void waiting.push(req));
    // Without the error listener that `listen` adds.
    server.on("connection", (socket) =>
      socket.off("error", socket.listeners("error").at(-1) as () => void),
    );
    const open = () => net.connect(Number(new URL(url).port), "127.0.0.1").on("error", () => {});

    const reset = open();
    reset.write(HANDSHAKE);
    await until(() => waiting.length === 1);
    reset.resetAndDestroy();
    await until(() => waiting[0]?.socket.destroyed === true);

    const pipelined = open().resume();
    pipelined.write(`GET / HTTP/1.1\r\nHost: test\r\n\r\n${HANDSHAKE}`);
    await until(() => pipelined.destroyed);
  });
});

test("an outage is a 503 unless it is allowed", async (t) => {
  for (const application of [withExpress, withHono]) {
    for (const [onUnavailable, status] of [
      ["throw", 503],
      ["deny", 503],
      ["allow", 200],
    ] as const) {
      const get = await deploy(t, application, {
        endpoints: [REFUSING],
        timeoutMs: 20,
        onUnavailable,
      });
      const response = await get("outage");
      assert.deepEqual([response.status, response.headers.get("ratelimit")], [status, null]);
    }
  }
});

test("a store reads a blocked or paused key as over its limit", async () => {
  const store = new RateLimitStore(observer, { policy: "upstream" });
  rateLimit({ limit: 1000, windowMs: 3_600_000, store });
  await observer.block("upstream", "store-blocked");
  await observer.pause("upstream", "store-paused", 3_600_000);
  for (const key of ["store-blocked", "store-paused"]) {
    assert.equal((await store.get(key)).totalHits, 1001);
  }
});

test("a store reads and resets a key that looks like a hash", async () => {
  const store = new RateLimitStore(observer, { policy: "upstream" });
  rateLimit({ limit: 1000, windowMs: 3_600_000, store });
  const key = "hash:5c0e19a7d3b2486f90aa41c7e8f3d265-7be4a019";
  await store.increment(key);
  assert.equal((await store.get(key)).totalHits, 1);
  await store.resetKey(key);
  assert.equal((await store.get(key)).totalHits, 0);
});

for (const skipFailedRequests of [false, true]) {
  test(`a later decrement warns once if skipFailedRequests is ${skipFailedRequests}`, async (t) => {
    const warnings: unknown[] = [];
    const logger = { warn: (line: unknown) => warnings.push(line), error: assert.ifError };
    const store = new RateLimitStore(observer, { prefix: `later-${skipFailedRequests}` });
    const keyGenerator = () => "user";
    const limiter = rateLimit({ limit: 1, store, logger, keyGenerator, skipFailedRequests });
    const app = express()
      .get("/", limiter, (_req, res) => res.send("ok"))
      .get("/refund", async (_req, res) => res.send(await store.decrement("user")));
    const { url } = await listen(t, http.createServer(app));
    const get = async (path: string) => (await fetch(url + path)).status;

    assert.deepEqual([await get("/"), await get("/"), await get("/")], [200, 429, 429]);
    assert.deepEqual(warnings, []);
    await get("/refund");
    await get("/refund");
    assert.equal(warnings.length, 1);
    assert.match(`${warnings[0]}`, /refunded nothing: decrement/);
  });
}

test("a refund of another process's request warns once with Fastify", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const Store = createStore(observer, { prefix: "elsewhere" });
  const store = new Store({ timeWindow: 60_000, routeInfo: {} } as never);
  for (const key of ["one", "another"]) {
    await new Promise((resolve) => store.decr?.(key, resolve, 60_000, 5));
  }
  assert.equal(warn.mock.callCount(), 1);
  assert.match(`${warn.mock.calls[0]?.arguments[0]}`, /refunded nothing/);
});
