// The package as its users get it: installed, loaded in both formats, and used as the README says.

import assert from "node:assert/strict";
import { cp, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { Session } from "node:inspector/promises";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { after, test } from "node:test";
import {
  Client,
  InvalidRequestError,
  RateLimiterError,
  UnavailableError,
} from "distributed-rate-limiter";
import { startTestNode } from "distributed-rate-limiter/testing";
import { PACKAGE, PATIENT, REFUSING, REPOSITORY, run, SILENT, startCluster } from "./support.js";

const require = createRequire(import.meta.url);
const directory = await mkdtemp(join(tmpdir(), "sdk-"));
after(() => rm(directory, { recursive: true }));

const policies = `${REPOSITORY}config/limits.toml`;

process.env.RATELIMIT_BIN_DIR ??= `${REPOSITORY}target/debug`;
const dev = await startCluster("--dev");
after(() => dev.stop());
const [url] = dev.endpoints;
process.env.RATELIMIT_ENDPOINTS = `127.0.0.1:7400, ${REFUSING}, ${url}`;
process.env.ADMIN_TOKEN = dev.admin_token;
delete process.env.RATELIMIT_TOKEN;
const admin = new Client({ ...PATIENT, token: dev.admin_token });

/** Reads a file, and adapts its code to the test's node and to a busy machine. */
async function readAdapted(path: string): Promise<string> {
  return (await readFile(path, "utf8"))
    .replaceAll("http://127.0.0.1:7480", url)
    .replaceAll("new Client()", "new Client({})")
    .replaceAll("new Client({", `new Client({ timeoutMs: ${PATIENT.timeoutMs},`);
}

const FENCED_BLOCK = /(?:```|~~~)(.*?)\n(.*?)(?:```|~~~)/gs;

/** Returns a page's blocks in one language. */
async function codeBlocks(page: string, language: string): Promise<string[]> {
  const text = await readAdapted(page);
  const blocks = [...text.matchAll(FENCED_BLOCK)];
  return blocks.filter((block) => block[1] === language).map((block) => block[2] ?? "");
}

const README = `${REPOSITORY}src/docs/sdks/typescript.md`;
const examples = await codeBlocks(README, "ts");

test("each of the README's blocks is in a language that is run below", async () => {
  const blocks = [...(await readAdapted(README)).matchAll(FENCED_BLOCK)];
  assert.deepEqual(new Set(blocks.map((block) => block[1])), new Set(["sh", "js", "ts"]));
});

test("installed as the README says", async (t) => {
  const clone = join(directory, "clone");
  const cwd = join(directory, "app");
  const filter = (path: string) => !["build", "dist", "node_modules"].includes(basename(path));
  await cp(PACKAGE, join(clone, "src/sdk/typescript"), { recursive: true, filter });
  await mkdir(cwd);
  await writeFile(join(cwd, "package.json"), "{}");
  // `npm test` puts this package's compiler on the path, but users do not have it.
  const PATH = process.env.PATH?.replace(/[^:]*node_modules[^:]*:/g, "");
  const env = {
    ...process.env,
    PATH,
    npm_config_prefer_offline: "true",
    npm_config_audit: "false",
  };
  const commands = (await codeBlocks(README, "sh")).join("");
  await run("sh", ["-ec", commands.replace("/path/to/clone", clone)], { cwd, env });
  await rm(clone, { recursive: true });
  await run("npm", ["ci"], { cwd, env });

  await t.test("it runs the front page's example", async () => {
    const [example = ""] = await codeBlocks(`${REPOSITORY}README.md`, "ts");
    await writeFile(join(cwd, "main.mjs"), example);
    assert.equal((await run("node", ["main.mjs"], { cwd })).stdout, "");
    await new Client(PATIENT).check("api", "user-42", { cost: 99 });
    assert.match((await run("node", ["main.mjs"], { cwd })).stdout, /^retry after \d+ ms/);
  });

  await t.test("it runs the README's test under Jest, without any configuration", async () => {
    for (const [index, example] of (await codeBlocks(README, "js")).entries()) {
      await writeFile(join(cwd, `example-${index}.test.js`), example);
    }
    await cp(policies, join(cwd, "limits.toml"));
    const jest = [require.resolve("jest/bin/jest"), "--testTimeout=60000"];
    assert.match((await run("node", jest, { cwd })).stderr, /Tests: +\d+ passed/);
  });

  await t.test("it has types for both formats", async () => {
    const source = `
      import { Client } from "distributed-rate-limiter";
      import { startTestNode } from "distributed-rate-limiter/testing";
      startTestNode().then(({ url }) => new Client({ endpoints: [url] }));`;
    const files = ["types.cts", "types.mts"];
    for (const file of files) await writeFile(join(cwd, file), source);
    const options = ["--noEmit", "--strict", "--skipDefaultLibCheck", "--module", "node16"];
    await run("node", [require.resolve("typescript/bin/tsc"), ...options, ...files], { cwd });
  });
});

test("both formats have the same exports, and recognise each other's errors", async () => {
  for (const subpath of Object.keys(require("../package.json").exports)) {
    const name = join("distributed-rate-limiter", subpath);
    assert.deepEqual(Object.keys(require(name)).sort(), Object.keys(await import(name)));
  }

  const commonJs = require("distributed-rate-limiter");
  assert.notEqual(commonJs.Client, Client);
  const client: Client = new commonJs.Client({ ...PATIENT, ...SILENT });
  const error = await client.check("missing", "a").catch((error) => error);
  class Subclass extends InvalidRequestError {}
  const types = [RateLimiterError, InvalidRequestError, UnavailableError, Subclass];
  assert.deepEqual(
    types.map((type) => error instanceof type),
    [true, true, false, false],
  );
});

/** For each framework: how to create `app`, and how to get the `status` of a request to it. */
const FRAMEWORKS = {
  hono: {
    create: 'const app = new (await import("hono")).Hono();',
    route: 'app.get("/", (c) => c.text(""));',
    request: 'const { status } = await app.request("/", { headers });',
  },
  fastify: {
    create: 'const app = (await import("fastify")).default();',
    route: 'app.get("/", () => "");',
    request: 'const status = (await app.inject({ url: "/", headers })).statusCode;',
  },
  express: {
    create: 'const app = (await import("express")).default();',
    route: "app.use((req, res) => res.end());",
    request: `
      const server = app.listen(0);
      const { port } = server.address() as { port: number };
      const { status } = await fetch("http://127.0.0.1:" + port, { headers });
      server.close();`,
  },
};

/** Adds what an example takes from earlier ones. If it sets up an application, exports `get`. */
function complete(example: string): string {
  const lines = [example];
  if (!example.includes("const limiter")) {
    lines.unshift(`const limiter = new Client(${JSON.stringify(PATIENT)});`);
  }
  if (!example.includes("import { Client")) {
    lines.unshift('import { Client } from "distributed-rate-limiter";');
  }
  const [, framework] = Object.entries(FRAMEWORKS).find(([name]) => example.includes(name)) ?? [];
  if (framework) {
    if (!example.includes("const app")) lines.unshift(framework.create);
    lines.push(`
      ${framework.route}
      export async function get(headers: Record<string, string>) {
        ${framework.request}
        return status;
      }`);
  }
  return lines.join("\n");
}

/** Checks the examples' types, and returns the paths of their JavaScript. */
async function compileExamples(): Promise<string[]> {
  const sources = [];
  for (const [index, example] of examples.entries()) {
    const path = `${PACKAGE}/build/readme-example-${index}.ts`;
    await writeFile(path, complete(example));
    sources.push(path);
  }
  const options = ["--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022"];
  const tsc = [require.resolve("typescript/bin/tsc"), ...options, ...sources];
  await run("node", tsc, { cwd: PACKAGE }).catch((error) => assert.fail(error.stdout));
  return sources.map((path) => path.replace(/ts$/, "js"));
}

test("the README's examples run, with every function that they define", async (t) => {
  const paths = await compileExamples();
  await admin.reset("api", "user-42");
  await admin.setUsage("llm", "heavy-user", [null, 1_500_000, null]);
  await admin.block("api", "blocked-user");
  t.mock.method(console, "log", () => {});
  const warn = t.mock.method(console, "warn");

  const inspector = new Session();
  inspector.connect();
  t.after(() => inspector.disconnect());
  await inspector.post("Profiler.enable");
  await inspector.post("Profiler.startPreciseCoverage", { callCount: true });

  for (const path of paths) {
    const code = await readFile(path, "utf8");
    const { get } = await import(path);
    if (get) assert.equal(await get({ "x-user": "user-1" }), 200, code);
    if (code.includes("x-user")) assert.equal(await get({ "x-user": "blocked-user" }), 429, code);

    const coverage = await inspector.post("Profiler.takePreciseCoverage");
    const script = coverage.result.find((script) => basename(script.url) === basename(path));
    assert.ok(script);
    for (const { count, startOffset, endOffset } of script.functions.flatMap((f) => f.ranges)) {
      assert.ok(count > 0, `make this test call ${code.slice(startOffset, endOffset)}`);
    }
  }
  assert.equal(warn.mock.callCount(), 0);
});

test("the runnable example runs", async () => {
  const path = `${PACKAGE}/build/basic-example.js`;
  await writeFile(path, await readAdapted(`${PACKAGE}/examples/basic.js`));
  const { stdout } = await run("node", [path, url]);
  assert.match(stdout, /used 4 of 100/);
});

test("resetting a test node also empties the denial cache of a long-lived client", async (t) => {
  const node = await startTestNode({ policies });
  t.after(() => node.stop());
  // With the clock stopped, cached denials never expire.
  t.mock.method(performance, "now", () => 0);
  const client: Client = new (require("distributed-rate-limiter").Client)({
    ...PATIENT,
    endpoints: [node.url],
  });
  const check = () => client.check("login", "reset", { cost: 3 });
  await check();
  await check();
  assert.equal((await check()).source, "cached");
  await node.reset();
  const { allowed, remaining } = await check();
  assert.deepEqual({ allowed, remaining }, { allowed: true, remaining: 2 });
});

test("a test node that cannot start says why", async () => {
  await assert.rejects(startTestNode({ binary: "no-such-program" }), /ENOENT.*RATELIMIT_BIN_DIR/);
  const invalid = join(directory, "invalid.toml");
  await writeFile(invalid, '[policy.api]\nlimit = "7/moon"');
  await assert.rejects(startTestNode({ policies: invalid }), /moon/);
});

test("neither probes nor a forgotten test node keep a process alive", async () => {
  const program = `
    import { Client } from "distributed-rate-limiter";
    import { startTestNode } from "distributed-rate-limiter/testing";
    await startTestNode();
    const client = new Client({ endpoints: ["${REFUSING}"], timeoutMs: 50 });
    while ((await client.check("api", "a").catch((error) => error.code)) !== "unavailable");`;
  await run("node", ["--input-type=module", "--eval", program], { cwd: PACKAGE, timeout: 60_000 });
});

test("a client without any endpoints says how to give them", async () => {
  const program = 'new (require("distributed-rate-limiter").Client)()';
  const env = { ...process.env, RATELIMIT_ENDPOINTS: undefined };
  await assert.rejects(
    run("node", ["--eval", program], { cwd: PACKAGE, env }),
    /RATELIMIT_ENDPOINTS/,
  );
});
