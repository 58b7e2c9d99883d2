// What a handler can do with a request that the middleware has allowed, and several layers' headers.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import { after, describe, type TestContext, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { getRequestListener } from "@hono/node-server";
import { type Admitted, Client } from "distributed-rate-limiter";
import * as forExpress from "distributed-rate-limiter/express";
import * as forFastify from "distributed-rate-limiter/fastify";
import * as forHono from "distributed-rate-limiter/hono";
import express from "express";
import fastify from "fastify";
import { Hono } from "hono";
import { listen, PATIENT, SILENT, startCluster, until } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const client = new Client({ endpoints: cluster.endpoints, ...PATIENT, ...SILENT });

type Layer = [rule: { policy: string; key: () => string }, options?: forExpress.MiddlewareOptions];
type Handler = (admitted: Admitted | undefined) => unknown;
type Application = (layers: Layer[], handler: Handler) => Promise<http.RequestListener>;

const APPLICATIONS: Record<string, Application> = {
  async Express(layers, handler) {
    const app = express().set("env", "test");
    for (const layer of layers) app.use(forExpress.rateLimit(client, ...layer));
    return app.use(async (req, res) => res.json((await handler(forExpress.admitted(req))) ?? {}));
  },
  async Fastify(layers, handler) {
    const app = fastify({ pluginTimeout: 0 });
    for (const layer of layers) app.addHook("preHandler", forFastify.rateLimit(client, ...layer));
    await app.get("/", async (req) => (await handler(forFastify.admitted(req))) ?? {}).ready();
    return app.routing;
  },
  async Hono(layers, handler) {
    const app = new Hono();
    for (const layer of layers) app.use(forHono.rateLimit(client, ...layer));
    app.get("/", async (c) => c.text(`${await handler(forHono.admitted(c))}`));
    return getRequestListener(app.fetch, { overrideGlobalObjects: false });
  },
};

async function serve(t: TestContext, listener: http.RequestListener) {
  const { url } = await listen(t, http.createServer(listener));
  return async () => {
    const response = await fetch(url);
    return { status: response.status, headers: response.headers, body: await response.text() };
  };
}

async function used(policy: string, key: string): Promise<number | undefined> {
  return (await client.usage(policy, key)).limits.at(-1)?.used;
}

for (const [name, application] of Object.entries(APPLICATIONS)) {
  describe(`a handler in ${name}`, () => {
    test("refunds the innermost limit, if that is refundable", async (t) => {
      const id = randomUUID();
      const key = () => id;
      const site: Layer = [{ policy: "five", key }];
      const route: Layer = [{ policy: "three", key }, { refundable: true }];
      const get = await serve(t, await application([site, route], (it) => it?.refund()));
      assert.equal((await get()).status, 200);
      assert.deepEqual([await used("five", id), await used("three", id)], [1, 0]);

      const refuse: Handler = (it) => assert.throws(() => it?.refund(), /refundable: true/);
      assert.equal((await (await serve(t, await application([site], refuse)))()).status, 200);
    });

    test("keeps the permits of every layer until all of its work has ended", async (t) => {
      const id = randomUUID();
      const policies = ["one-at-a-time", "llm"];
      const layers = policies.map((policy): Layer => [{ policy, key: () => id }]);
      const releases: ((() => Promise<void>) | undefined)[] = [];
      const keepTwice: Handler = (it) => releases.push(it?.keep(), it?.keep());
      const get = await serve(t, await application(layers, keepTwice));
      assert.deepEqual([(await get()).status, (await get()).status], [200, 429]);

      const [first, second] = releases;
      for (const [release, held] of [
        [first, 1],
        [first, 1],
        [second, 0],
      ] as const) {
        await release?.();
        for (const policy of policies) assert.equal(await used(policy, id), held);
      }
    });

    test("is answered with the X-RateLimit headers of the tightest layer", async (t) => {
      const id = randomUUID();
      const layer = (policy: string, key = id as string): Layer => [
        { policy, key: () => key },
        { headers: "both" },
      ];
      for (const [layers, ...expected] of [
        [[layer("five"), layer("three"), layer("api")], "3", "2"],
        [[layer("five"), layer("three", "abuser")], "0", "0"],
      ] as const) {
        const { headers } = await (await serve(t, await application([...layers], () => {})))();
        const shown = [headers.get("x-ratelimit-limit"), headers.get("x-ratelimit-remaining")];
        assert.deepEqual(shown, expected);
      }
    });
  });
}

test("Express can refund a request when its response has finished", async (t) => {
  const id = randomUUID();
  const limit = forExpress.rateLimit(
    client,
    { policy: "three", key: () => id },
    { refundable: true },
  );
  const app = express().use(limit, (req, res) => {
    res.on("finish", () => forExpress.admitted(req)?.refund()).sendStatus(500);
  });
  assert.equal((await (await serve(t, app))()).status, 500);
  await until(async () => (await used("three", id)) === 0);
});

test("Fastify runs no handler after a rejection, whatever the hook does", async () => {
  const hooks: [forFastify.RateLimitOptions["onRejected"], number, RegExp][] = [
    [
      () => {},
      429,
      /^{"statusCode":429,"error":"Too Many Requests","message":"Access is blocked."}$/,
    ],
    [() => ({ status: 402 }), 402, /Access is blocked/],
    [async () => ({ body: { own: true } }), 429, /^{"own":true}$/],
  ];
  for (const [onRejected, status, body] of hooks) {
    const rule = { policy: "three", key: () => "abuser" };
    const onRequest = forFastify.rateLimit(client, rule, { onRejected });
    const app = fastify({ pluginTimeout: 0 }).addHook("onSend", () => setImmediate());
    const response = await app.get("/", { onRequest }, () => assert.fail("it ran")).inject("/");
    assert.equal(response.statusCode, status);
    assert.match(response.body, body);
  }
});

test("an unknown style of headers is refused", () => {
  const options = { headers: "legacy" as never };
  assert.throws(
    () => forHono.rateLimit(client, { policy: "a", key: () => "" }, options),
    /x-ratelimit/,
  );
});

describe("Fastify's hook", () => {
  test("counts a request once, although callNotFound runs the hooks again", async (t) => {
    const id = randomUUID();
    const app = fastify({ pluginTimeout: 0 });
    app.addHook("preHandler", forFastify.rateLimit(client, { policy: "five", key: () => id }));
    await app.get("/", (_, reply) => reply.callNotFound()).ready();
    assert.equal((await (await serve(t, app.routing))()).status, 404);
    assert.equal(await used("five", id), 1);
  });

  test("holds a WebSocket's permit until its socket closes", async (t) => {
    const id = randomUUID();
    const app = fastify({ pluginTimeout: 0 });
    const rule = { policy: "one-at-a-time", key: () => id };
    app.addHook("onRequest", forFastify.rateLimit(client, rule));
    app.get("/", (request, reply) => {
      reply.hijack();
      request.raw.socket.write("HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n");
    });
    await app.ready();
    // This is how @fastify/websocket passes a handshake to the router.
    const server = http.createServer().on("upgrade", (request, socket) => {
      socket.on("end", () => socket.destroy()).resume();
      app.routing(request, new http.ServerResponse(request));
    });
    const { url } = await listen(t, server);

    const handshake = http.get(url, { headers: { connection: "upgrade", upgrade: "x" } });
    const [, socket] = await once(handshake, "upgrade");
    assert.equal(await used("one-at-a-time", id), 1);
    socket.destroy();
    await until(async () => (await used("one-at-a-time", id)) === 0);
  });
});

test("a rule that fails without an error lets no request pass", async (t) => {
  const rule = { policy: "five", key: () => Promise.reject() };
  const forwarded = express().set("env", "test").use(forExpress.rateLimit(client, rule));
  const hooked = fastify({ pluginTimeout: 0 });
  hooked.addHook("onRequest", forFastify.rateLimit(client, rule));
  await hooked.get("/", () => "hello").ready();
  for (const listener of [forwarded.use((_, res) => res.end()), hooked.routing]) {
    assert.equal((await (await serve(t, listener))()).status, 500);
  }
});
