// The guide "Limiting requests in Next.js": its files, built by Next.js against the packed SDK.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { cp, mkdir, readFile, rm, writeFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { before, type TestContext, test } from "node:test";
import type { ClientOptions } from "distributed-rate-limiter";
import { startTestNode } from "distributed-rate-limiter/testing";
import { assertCorsWorks, corsExample } from "../cors.js";
import { PACKAGE, PATIENT, REFUSING, REPOSITORY, run } from "../support.js";

const require = createRequire(import.meta.url);
const NEXT = require.resolve("next/dist/bin/next");
/** It is inside this package, so that it finds the pinned Next.js in our node_modules. */
const APPLICATION = `${PACKAGE}/build/nextjs`;
const ENV = { ...process.env, NEXT_TELEMETRY_DISABLED: "1" };
const BINARIES = process.env.RATELIMIT_BIN_DIR ?? `${REPOSITORY}target/debug`;
/** The limit of the policy `demo`. */
const LIMIT = 10;

const page = await readFile(`${REPOSITORY}src/docs/guides/nextjs.md`, "utf8");
const blocks = [...page.matchAll(/```\w+\n(.*?)```/gs)].map((match) => match[1]);
const [proxy = "", route = "", command = "", output = "", ...untested] = blocks;

/** Packs a copy without scripts, since `prepare` would rewrite dist/ while other tests load it. */
async function installSdk(): Promise<void> {
  const copy = `${APPLICATION}/sdk`;
  const manifest = { ...require("../../package.json"), scripts: {} };
  await cp(`${PACKAGE}/dist`, `${copy}/dist`, { recursive: true });
  await writeFile(`${copy}/package.json`, JSON.stringify(manifest));
  const { stdout } = await run("npm", ["pack", "--silent", copy], { cwd: APPLICATION });
  await rm(copy, { recursive: true });
  await run("npm", ["install", "--offline", "--no-audit", "--no-package-lock", stdout.trim()], {
    cwd: APPLICATION,
  });
}

before(async () => {
  await rm(APPLICATION, { recursive: true, force: true });
  await mkdir(`${APPLICATION}/app/api/hello`, { recursive: true });
  await writeFile(`${APPLICATION}/package.json`, "{}");
  await installSdk();

  // One build serves all tests, because each server gets its client's options when it starts.
  const options = '{ endpoints: ["http://127.0.0.1:7480"] }';
  const adapted = proxy.replace(options, 'JSON.parse(process.env.CLIENT_OPTIONS ?? "")');
  assert.notEqual(adapted, proxy);
  const withCors = adapted.replace("function proxy", "function limit") + corsExample("Next.js");
  await writeFile(`${APPLICATION}/proxy.ts`, withCors);
  await writeFile(`${APPLICATION}/app/api/hello/route.ts`, `${route}export const OPTIONS = GET;`);
  await run("node", [NEXT, "build"], { cwd: APPLICATION, env: ENV }).catch((error) =>
    assert.fail(error.stdout + error.stderr),
  );
});

/** Serves the application until the test ends, and returns its host and port. */
async function serve(t: TestContext, options: ClientOptions): Promise<string> {
  const server = spawn("node", [NEXT, "start", "--hostname", "127.0.0.1", "--port", "0"], {
    cwd: APPLICATION,
    env: { ...ENV, CLIENT_OPTIONS: JSON.stringify(options) },
    stdio: ["ignore", "pipe", "ignore"],
  });
  const exited = once(server, "exit");
  t.after(async () => {
    server.kill("SIGKILL");
    await exited;
  });
  for await (const line of createInterface(server.stdout)) {
    const [address] = line.match(/127\.0\.0\.1:\d+/) ?? [];
    if (address) return address;
  }
  throw new Error("Next.js did not start");
}

async function get(address: string, user?: string) {
  const headers = new Headers({ connection: "close" });
  if (user !== undefined) headers.set("x-user", user);
  const response = await fetch(`http://${address}/api/hello`, { headers });
  return { status: response.status, headers: response.headers, body: await response.text() };
}

test("with a node", async (t) => {
  await using node = await startTestNode({ binary: `${BINARIES}/ratelimitd` });
  const address = await serve(t, { endpoints: [node.url], ...PATIENT });

  await t.test("the page's command prints what the page shows", async () => {
    assert.deepEqual(untested, []);
    const { stdout } = await run("sh", ["-ec", command.replace("127.0.0.1:3000", address)]);
    const [allowed, denied] = output.split("...\n");
    assert.equal(stdout, `${allowed?.repeat(LIMIT)}${denied}`);
  });

  await t.test("allowed and denied responses have the headers", async () => {
    for (let used = 1; used <= LIMIT; used++) {
      const { status, headers } = await get(address, "heidi");
      assert.equal(status, 200);
      assert.equal(headers.get("ratelimit-policy"), `"demo";q=${LIMIT};w=3600`);
      assert.match(`${headers.get("ratelimit")}`, new RegExp(`^"demo";r=${LIMIT - used};`));
    }
    const { status, headers } = await get(address, "heidi");
    assert.equal(status, 429);
    assert.match(`${headers.get("ratelimit")}`, /^"demo";r=0;/);
    assert.match(`${headers.get("retry-after")}`, /^[1-9]\d*$/);
  });

  await t.test("a page on another origin is served", async () => {
    await assertCorsWorks(`http://${address}/api/hello`, LIMIT);
  });

  await t.test("a missing, empty or oversized key does not bypass the limit", async () => {
    assert.equal((await get(address)).status, 400);
    assert.equal((await get(address, "")).status, 400);
    assert.equal((await get(address, "k".repeat(257))).status, 400);
  });
});

/** A client retries a refused connection until its timeout, so that is short. */
const OUTAGE = { endpoints: [REFUSING], timeoutMs: 100 };

test("an outage is a 503", async (t) => {
  const address = await serve(t, OUTAGE);
  assert.equal((await get(address, "ivan")).status, 503);
});

test("a client that fails open lets requests pass, without the headers", async (t) => {
  const address = await serve(t, { ...OUTAGE, onUnavailable: "allow" });
  const { body, headers } = await get(address, "ivan");
  assert.equal(body, "hello");
  assert.equal(headers.get("ratelimit"), null);
});
