// What a sequence of requests cannot compare with Redis: failures, policies, races and expiry.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import http from "node:http";
import { describe, type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import plugin from "@fastify/rate-limit";
import type { Client } from "distributed-rate-limiter";
import { RateLimitStore } from "distributed-rate-limiter/express-rate-limit";
import { createStore } from "distributed-rate-limiter/fastify-rate-limit";
import express from "express";
import { rateLimit } from "express-rate-limit";
import Fastify from "fastify";
import { listen, times, until } from "../support.js";
import { admitted, deploy, HOUR_MS, send, statusesOf } from "./compare.js";
import { expressRateLimit, expressSlowDown } from "./express.js";
import { fastifyRateLimit } from "./fastify.js";
import { OUTAGE, type Servers, SILENT_LOGGER } from "./servers.js";

/** Asserts the status of a request to each host, in the modes that call the client differently. */
async function assertStatus(t: TestContext, client: Client, failsOpen: boolean, status: number) {
  const express = { passOnStoreError: failsOpen };
  const fastify = { skipOnError: failsOpen };
  const applications = await Promise.all([
    deploy(t, expressRateLimit, { client }, express),
    deploy(t, expressRateLimit, { client }, { ...express, skipFailedRequests: true }),
    deploy(t, expressSlowDown, { client }, express),
    deploy(t, fastifyRateLimit, { client }, fastify),
    deploy(
      t,
      fastifyRateLimit,
      { client },
      { ...fastify, continueExceeding: true, timeWindow: () => HOUR_MS },
    ),
  ]);
  const replies = await Promise.all(applications.map((get) => get()));
  assert.deepEqual(statusesOf(replies), Array(replies.length).fill(status));
}

/** Returns a function that hits one key of a Fastify store, and says whether `max: 3` admits it. */
function fastifyHits(client: Client, prefix: string, limiter: object) {
  const Store = createStore(client, { prefix });
  const store = new Store(limiter);
  return (windowMs: number) =>
    new Promise<boolean>((resolve, reject) => {
      store.incr(
        "key",
        (error, result) => (result ? resolve(result.current <= 3) : reject(error)),
        windowMs,
        3,
      );
    });
}

export function describeStores({ client, connect, adminToken }: Servers): void {
  describe("the stores", () => {
    test("answer an outage with 503 unless it is allowed", async (t) => {
      await assertStatus(t, connect(OUTAGE), false, 503);
      await assertStatus(t, connect(OUTAGE), true, 200);
      await assertStatus(t, connect({ ...OUTAGE, onUnavailable: "allow" }), false, 200);
      await assertStatus(t, connect({ ...OUTAGE, onUnavailable: "deny" }), true, 503);
    });

    test("let no host fail open on a misconfiguration", async (t) => {
      await assertStatus(t, connect({ token: "wrong" }), true, 500);
      const get = await deploy(
        t,
        expressRateLimit,
        { client, policy: "typo" },
        { passOnStoreError: true },
      );
      const { status, body } = await get();
      assert.equal(status, 500);
      assert.match(body, /InvalidRequestError.*typo/);
    });

    test("refuse invalid options at start", () => {
      assert.throws(() => new RateLimitStore(client, { polcy: "five" } as never), /no option/);
      assert.throws(() => new RateLimitStore({ client } as never), /must be a Client/);
      assert.throws(() => createStore(client, { polcy: "five" } as never), /no option/);
      const store = new RateLimitStore(client, { policy: "five" });
      assert.throws(
        () => rateLimit({ store, limit: () => 5, logger: SILENT_LOGGER }),
        /cannot apply/,
      );
      const shared = { store: new RateLimitStore(client), logger: SILENT_LOGGER };
      rateLimit(shared);
      assert.throws(() => rateLimit(shared), /already in use/);
    });

    test("keep two limiters of one window apart, alike in every process", async (t) => {
      const key = randomUUID();
      const keyGenerator = () => key;
      const withExpress = async (client: Client) => {
        const app = express();
        for (const path of ["/pages", "/login"]) {
          const store = new RateLimitStore(client);
          const limiter = rateLimit({ limit: 2, windowMs: HOUR_MS, store, keyGenerator });
          app.get(path, limiter, (_req, res) => res.end());
        }
        return app;
      };
      const withFastify = async (client: Client) => {
        const app = Fastify({ pluginTimeout: 0 });
        for (const path of ["/pages", "/login"]) {
          app.register(async (scope) => {
            const store = createStore(client);
            await scope.register(plugin, { max: 2, timeWindow: HOUR_MS, store, keyGenerator });
            scope.get(path, () => "");
          });
        }
        await app.ready();
        return app.routing;
      };
      for (const application of [withExpress, withFastify]) {
        const start = async () => listen(t, http.createServer(await application(connect())));
        const processes = await times(2, start);
        const statuses = [];
        for (const path of ["/pages", "/pages", "/login", "/login"]) {
          for (const { url } of processes) statuses.push((await fetch(url + path)).status);
        }
        assert.deepEqual(statuses, [200, 200, 429, 429, 200, 200, 429, 429]);
      }
    });

    test("give a limiter that is made for each request no fresh count", async (t) => {
      const [key, client] = [randomUUID(), connect()];
      const options = { limit: 1, windowMs: HOUR_MS, keyGenerator: () => key, validate: false };
      const app = express().use(
        (...args) => rateLimit({ ...options, store: new RateLimitStore(client) })(...args),
        (_req, res) => res.end(),
      );
      const { url } = await listen(t, http.createServer(app));
      assert.deepEqual([(await fetch(url)).status, (await fetch(url)).status], [200, 429]);
    });

    test("count keys as they are without a prefix", async (t) => {
      const keyGenerator = (req: { headers: Record<string, unknown> }) => `${req.headers.key}`;
      const get = await deploy(t, expressRateLimit, { client }, { limit: 1, keyGenerator }, "");
      const requests = ["", "", "2001:db8::1", "2001:db8::2"].map((key) => ({ key }));
      assert.deepEqual(statusesOf(await send(get, requests)), [200, 429, 200, 200]);
    });

    test("apply a configured policy, whose keys only an admin resets", async (t) => {
      const errors: unknown[] = [];
      const options = {
        limit: 5,
        logger: { ...SILENT_LOGGER, error: (error: unknown) => errors.push(error) },
      };
      const get = await deploy(t, expressRateLimit, { client, policy: "five" }, options, "");
      assert.equal(admitted(await times(8, () => get())), 5);
      await get("/reset");
      assert.equal((await get("/get")).body, "5");
      assert.match(errors.join(), /^UnauthorizedError/);

      const admin = { client: connect({ token: adminToken }), policy: "five" };
      const getAsAdmin = await deploy(t, expressRateLimit, admin, options, "");
      await getAsAdmin("/reset");
      assert.equal((await getAsAdmin("/get")).body, "0");
    });

    test("apply a policy's plans with Fastify, except to a route with its own limit", async (t) => {
      const key = randomUUID();
      await connect({ token: adminToken }).setOverride("plans", key, { tier: "pro" });
      const backend = { client, policy: "plans" };
      const options = { keyGenerator: () => key, route: { max: 1 } };
      const get = await deploy(t, fastifyRateLimit, backend, options, "");
      assert.deepEqual(statusesOf(await send(get, ["/a", "/a"])), [200, 429]);
      assert.equal(admitted(await times(12, () => get())), 10);
      await assert.rejects(deploy(t, fastifyRateLimit, backend, { ban: 1 }), /block_for/);
    });

    test("free no permit when a denied request is refunded", async (t) => {
      for (const [limit, policy] of [[5], [5, "five"], [() => 5]] as const) {
        const get = await deploy(
          t,
          expressRateLimit,
          { client, policy },
          { limit, skipFailedRequests: true },
        );
        const first = await times(15, () => get());
        const second = await times(15, () => get());
        assert.equal(admitted([...first, ...second]), 5);
      }
    });

    test("do not hold denials against a raised limit", async (t) => {
      const limits = [1, 1, 2, 2];
      const get = await deploy(t, fastifyRateLimit, { client }, { max: () => limits.shift() ?? 0 });
      assert.deepEqual(statusesOf(await send(get, ["/", "/", "/", "/"])), [200, 429, 200, 429]);
    });

    test("accept the shortest and the longest window", async (t) => {
      for (const windowMs of [1, 366 * 24 * HOUR_MS]) {
        const get = await deploy(
          t,
          expressRateLimit,
          { client },
          { windowMs, skipFailedRequests: true },
        );
        assert.equal((await get()).status, 200);
      }
    });

    test("admit a caller again who never stops sending", async (t) => {
      const applications = await Promise.all([
        deploy(t, expressRateLimit, { client }, { windowMs: 200 }),
        deploy(t, expressRateLimit, { client }, { windowMs: 200, limit: () => 2 }),
        deploy(t, fastifyRateLimit, { client }, { timeWindow: () => 200, ban: 1 }),
      ]);
      for (const get of applications) {
        await until(async () => admitted(await times(5, () => get())) < 5);
        await until(async () => (await get()).status === 200);
      }
    });

    test("let the next request choose the window once one has ended", async (t) => {
      const windows = [50, HOUR_MS, 1, 1];
      const get = await deploy(
        t,
        fastifyRateLimit,
        { client },
        { timeWindow: () => windows.shift() ?? 0 },
      );
      await get();
      await sleep(100);
      const replies = await send(get, ["/", "/", "/"]);
      assert.equal(replies[0]?.status, 200);
      assert.equal(replies[2]?.status, 429);
      assert.ok(Number(replies[2]?.headers["retry-after"]) > 3000);
    });

    test("give concurrent first requests the window of the first", async () => {
      const hit = fastifyHits(client, randomUUID(), { timeWindow() {} });
      const results = await times(30, (index) => hit(index % 2 === 0 ? HOUR_MS : 1));
      assert.equal(results.filter(Boolean).length, 3);
      await sleep(10);
      assert.equal(await hit(1), false);
    });

    test("agree on one window among instances", async () => {
      const prefix = randomUUID();
      const results = await times(6, (index) => {
        const hit = fastifyHits(connect(), prefix, { timeWindow() {} });
        return times(5, () => hit((index + 1) * HOUR_MS));
      });
      assert.equal(results.flat().filter(Boolean).length, 3);
    });

    test("keep a window that another instance has started meanwhile", async (t) => {
      const prefix = randomUUID();
      const hit = fastifyHits(client, prefix, { timeWindow() {} });
      const slowClient = connect();
      // The slow instance finds no window, and the other then starts one and uses it up.
      const overtaken: Client["check"] = async (...args) => {
        const decision = await client.check(...args);
        await times(3, () => hit(HOUR_MS));
        await sleep(10);
        return decision;
      };
      t.mock.method(slowClient, "check", overtaken, { times: 1 });
      assert.equal(await fastifyHits(slowClient, prefix, { timeWindow() {} })(1), false);
      assert.equal(await hit(HOUR_MS), false);
    });

    test("start each window at zero if the limit is hidden from them", async (t) => {
      const applications = await Promise.all([
        deploy(t, expressRateLimit, { client }, { windowMs: 500, limit: () => 4 }),
        deploy(t, expressSlowDown, { client }, { windowMs: 500, delayAfter: 4 }),
      ]);
      for (const get of applications) {
        // The caller never pauses, and is still served four times in a row after a denial.
        const statuses: number[] = [];
        await until(async () => {
          statuses.push((await get()).status);
          return statuses.join().endsWith("429,200,200,200,200");
        });
      }
    });

    test("admit exactly a hidden limit among instances", async (t) => {
      const prefix = randomUUID();
      const instances = await times(3, () =>
        deploy(t, expressRateLimit, { client: connect() }, { limit: () => 4 }, prefix),
      );
      const replies = await Promise.all(instances.map((get) => times(10, () => get())));
      assert.equal(admitted(replies.flat()), 4);
    });

    test("report a penalty of exactly the window", async (t) => {
      for (const seconds of [5, 366 * 24 * 3600]) {
        const options = { max: 0, continueExceeding: true, timeWindow: seconds * 1000 };
        const get = await deploy(t, fastifyRateLimit, { client }, options);
        for (const { headers } of await send(get, ["/", "/", "/"])) {
          assert.equal(headers["retry-after"], `${seconds}`);
        }
      }
    });

    test("renew a penalty with each denial", async () => {
      const prefix = randomUUID();
      const hit = fastifyHits(client, prefix, { timeWindow: HOUR_MS, continueExceeding: true });
      const penalty = [`fastify-${HOUR_MS}-penalty`, `${prefix}global key`] as const;
      const limit = `1000/s burst ${HOUR_MS}`;
      await client.check(...penalty, { limit, cost: HOUR_MS / 2 });
      assert.equal(await hit(HOUR_MS), false);
      const { resetAfterMs } = await client.check(...penalty, { limit, cost: 0 });
      assert.ok(resetAfterMs > 0.8 * HOUR_MS && resetAfterMs <= HOUR_MS + 1);
    });

    test("start no penalty for permits that are only late in returning", async (t) => {
      const lateClient = connect();
      const hit = fastifyHits(lateClient, randomUUID(), {
        timeWindow: HOUR_MS,
        continueExceeding: true,
      });
      await times(3, () => hit(HOUR_MS));
      const penaltyCosts: unknown[] = [];
      const anHourLater: Client["check"] = async (policy, key, options) => {
        if (policy.endsWith("-penalty")) penaltyCosts.push(options?.cost);
        return { ...(await client.check(policy, key, options)), resetAfterMs: 1000 };
      };
      t.mock.method(lateClient, "check", anHourLater);
      assert.equal(await hit(HOUR_MS), false);
      assert.deepEqual(penaltyCosts, [0]);
    });

    test("admit a caller who has waited out a penalty", async (t) => {
      const options = { continueExceeding: true, timeWindow: 1000 };
      const get = await deploy(t, fastifyRateLimit, { client }, options);
      await until(async () => admitted(await times(5, () => get())) < 5);
      await sleep(1005);
      assert.equal((await get()).status, 200);
    });

    test("keep denying under continueExceeding, until the caller pauses", async (t) => {
      const get = await deploy(t, fastifyRateLimit, { client }, { continueExceeding: true }, "");
      assert.equal(admitted(await times(3, () => get())), 2);
      // This stands for the expiry of the admitted requests, which precedes that of the denial.
      await client.reset(`fastify-${HOUR_MS}`, "global 127.0.0.1", { limit: "2/hour" });
      assert.equal((await get()).status, 429);
      await client.reset(`fastify-${HOUR_MS}-penalty`, "global 127.0.0.1", { limit: "2/hour" });
      assert.equal((await get()).status, 200);
    });
  });
}
