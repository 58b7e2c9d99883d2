// The frameworks as they are deployed: on a Unix socket, or called from another origin.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import http from "node:http";
import { tmpdir } from "node:os";
import { after, test } from "node:test";
import fastifyRateLimit from "@fastify/rate-limit";
import { getRequestListener } from "@hono/node-server";
import { Client } from "distributed-rate-limiter";
import { rateLimit as expressMiddleware } from "distributed-rate-limiter/express";
import { createStore } from "distributed-rate-limiter/fastify-rate-limit";
import { rateLimit as honoMiddleware } from "distributed-rate-limiter/hono";
import express from "express";
import fastify from "fastify";
import { Hono } from "hono";
import { assertCorsWorks, corsExample } from "./cors.js";
import { listen, PACKAGE, PATIENT, SILENT, startCluster } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const limiter = new Client({ endpoints: cluster.endpoints, ...PATIENT, ...SILENT });

/** Runs the guide's example for a framework on `app`. */
async function addCors(framework: string, app: unknown): Promise<void> {
  const [imports, statements] = corsExample(framework).split("\n\n");
  const path = `${PACKAGE}/build/cors-for-${framework}.js`;
  await writeFile(path, `${imports}\nexport async function add(app) {\n${statements}}`);
  const { add } = await import(path);
  await add(app);
}

test("Express serves a page on another origin", async (t) => {
  const app = express();
  await addCors("Express", app);
  app.use(expressMiddleware(limiter, { policy: "three", key: (req) => req.get("x-user") }));
  app.use((_req, res) => res.send("hello"));
  const { url } = await listen(t, http.createServer(app));
  await assertCorsWorks(url, 3);
});

test("Hono serves a page on another origin", async (t) => {
  const app = new Hono();
  await addCors("Hono", app);
  app.use(honoMiddleware(limiter, { policy: "five", key: (c) => c.req.header("x-user") }));
  app.all("/", (c) => c.text("hello"));
  const listener = getRequestListener(app.fetch, { overrideGlobalObjects: false });
  const { url } = await listen(t, http.createServer(listener));
  await assertCorsWorks(url, 5);
});

test("Fastify serves a page on another origin", async (t) => {
  const app = fastify({ pluginTimeout: 0 });
  await addCors("Fastify", app);
  const store = createStore(limiter);
  await app.register(fastifyRateLimit, { max: 3, timeWindow: "1 hour", store });
  await app.all("/", () => "hello").ready();
  const { url } = await listen(t, app.server);
  await assertCorsWorks(url, 3);
});

test("on a Unix socket, Express refuses a limit by address until it trusts its proxy", async (t) => {
  const app = express();
  app.use(expressMiddleware(limiter, { policy: "ip", key: (req) => req.ip }));
  app.use((_req, res) => res.end());
  const socketPath = `${tmpdir()}/ratelimit-${crypto.randomUUID()}`;
  const server = app.listen(socketPath);
  t.after(() => server.close());
  await once(server, "listening");

  async function status() {
    const headers = { "x-forwarded-for": "192.0.2.1" };
    const [response] = await once(http.get({ socketPath, headers, agent: false }), "response");
    return response.resume().statusCode;
  }
  assert.equal(await status(), 400);
  app.set("trust proxy", 1);
  assert.equal(await status(), 200);
});
