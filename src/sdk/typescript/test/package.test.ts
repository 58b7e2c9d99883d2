// The package as its users get it: installed, loaded in both formats, and used as the manual says.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { cp, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { Session } from "node:inspector/promises";
import { createRequire } from "node:module";
import { type AddressInfo, createServer } from "node:net";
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
import {
  PACKAGE,
  PATIENT,
  REFUSING,
  REPOSITORY,
  run,
  SILENT,
  startCluster,
  TIMEOUT_MS,
  until,
} from "./support.js";

const require = createRequire(import.meta.url);
const directory = await mkdtemp(join(tmpdir(), "sdk-"));
after(() => rm(directory, { recursive: true }));

const TSC = `${PACKAGE}/node_modules/.bin/tsc`;
const policies = `${REPOSITORY}config/limits.toml`;

process.env.RATELIMIT_BIN_DIR ??= `${REPOSITORY}target/debug`;
const [dev, withAllPolicies] = await Promise.all([
  startCluster("--dev"),
  startCluster("--dev", "--policies", policies),
]);
after(() => Promise.all([dev.stop(), withAllPolicies.stop()]));
const [devUrl] = dev.endpoints;
const [url] = withAllPolicies.endpoints;
process.env.RATELIMIT_ENDPOINTS = `127.0.0.1:7400, ${REFUSING}, ${url}`;
process.env.ADMIN_TOKEN = withAllPolicies.admin_token;
delete process.env.RATELIMIT_TOKEN;
const admin = new Client({ ...PATIENT, token: withAllPolicies.admin_token });

/** Adapts code to the test's node and to a busy machine. */
function adapt(code: string, endpoint: string): string {
  return code
    .replaceAll("http://127.0.0.1:7480", endpoint)
    .replaceAll('"certs/', `"${dev.certs}/`)
    .replaceAll("new Client()", "new Client({})")
    .replaceAll("new Client({", `new Client({ timeoutMs: ${PATIENT.timeoutMs},`);
}

/** Returns the fenced blocks of some Markdown: all of them, or those in one language. */
function codeBlocks(text: string, language?: string): string[] {
  return [...text.matchAll(/(?:```|~~~)(.*?)\n(.*?)(?:```|~~~)/gs)]
    .filter((block) => language === undefined || block[1] === language)
    .map((block) => block[2] ?? "");
}

const read = (path: string) => readFile(`${REPOSITORY}${path}`, "utf8");
const FIRST_PAGE = await read("src/docs/sdks/typescript.md");
const CLIENT = await read("src/docs/sdks/clients.md");
const MIDDLEWARE = await read("src/docs/sdks/middleware.md");
const TESTING = await read("src/docs/guides/testing.md");
const REFERENCE = await read("src/sdk/typescript/reference.md");
const [FRAMEWORKS_PAGE = "", REPLACING_REDIS = ""] = (
  await read("src/docs/sdks/typescript-frameworks.md")
).split("\n## Replacing Redis\n");

test("the README quotes the first page", async () => {
  const readme = await read("src/sdk/typescript/README.md");
  assert.deepEqual(codeBlocks(readme), codeBlocks(FIRST_PAGE).slice(1, 3));
});

test("the API reference has every module, under the name by which it is imported", async () => {
  const { entryPoints } = require("../typedoc.json");
  const documented = [];
  for (const path of entryPoints) {
    const source = await readFile(join(PACKAGE, path), "utf8");
    documented.push(source.match(/@module (\S+)/)?.[1]);
  }
  const subpaths = Object.keys(require("../package.json").exports);
  const exported = subpaths.map((subpath) => join("distributed-rate-limiter", subpath));
  assert.deepEqual(documented, exported);
});

const env = {
  ...process.env,
  // `npm test` puts this package's compiler on the path, but users do not have it.
  PATH: process.env.PATH?.replace(/[^:]*node_modules[^:]*:/g, ""),
  npm_config_audit: "false",
};

/** Returns a clone that has only this package, as yet unbuilt. */
async function freshClone(): Promise<string> {
  const clone = await mkdtemp(join(directory, "clone-"));
  const filter = (path: string) => !["build", "dist", "node_modules"].includes(basename(path));
  await cp(PACKAGE, join(clone, "src/sdk/typescript"), { recursive: true, filter });
  return clone;
}

/** Runs a page's commands with pinned versions, and returns the directory in which they end. */
async function install(commands: string, cwd: string): Promise<string> {
  const versions = { ...require("../package.json").devDependencies, tsx: "4.23.18" };
  const script = commands.replace(/(?<= )\S+/g, (word) =>
    word in versions ? `${word}@${versions[word]}` : word,
  );
  const { stdout } = await run("sh", ["-ec", `${script}pwd`], { cwd, env });
  return stdout.trim().split("\n").at(-1) ?? "";
}

async function runScript(code: string, cwd: string): Promise<string> {
  await writeFile(join(cwd, "check.mts"), adapt(code, devUrl));
  return (await run("npx", ["tsx", "check.mts"], { cwd, env })).stdout;
}

/** Returns the output of `call`, which must get ten grants and then a denial. */
async function serveAndCall([application = "", start = "", call = ""]: string[], cwd: string) {
  const unused = createServer().listen(0);
  await once(unused, "listening");
  const port = `${(unused.address() as AddressInfo).port}`;
  await once(unused.close(), "close");
  await writeFile(join(cwd, "app.ts"), adapt(application.replace("3000", port), devUrl));

  // The server is a grandchild, so it gets a process group that can be killed.
  const server = spawn("sh", ["-ec", start], {
    cwd,
    env,
    detached: true,
    stdio: ["ignore", "pipe", "inherit"],
  });
  await once(server.stdout, "readable");
  assert.equal(`${server.stdout.read()}`, "listening\n");
  try {
    const { stdout } = await run("sh", ["-ec", call.replace("3000", port)]);
    assert.match(stdout, /^(.* 200\n){10}.* 429\n$/);
    return stdout;
  } finally {
    if (server.pid) process.kill(-server.pid, "SIGKILL");
  }
}

/** In `shown`, a line of dots stands for any lines, and a retry time for any time. */
function assertShown(output: string, shown = "") {
  const pattern = shown.replace("...\n", "(.*\n)*").replace(/(?<=etry in )\d+/, "(about )?\\d+");
  assert.match(output, new RegExp(`^${pattern}$`));
}

test("installed as the first page says", async (t) => {
  const [init, installSdk, check = "", checked, installExpress = "", ...rest] =
    codeBlocks(FIRST_PAGE);
  const [application = "", start = "", call = "", responses, wait = "", waited, ...others] = rest;
  assert.deepEqual(others, []);

  const clone = await freshClone();
  const cwd = join(directory, "app");
  await mkdir(cwd);
  await install(`${init}${installSdk}`.replace("/path/to/clone", clone), cwd);
  await rm(clone, { recursive: true });
  await run("npm", ["ci"], { cwd, env });
  await install(installExpress, cwd);

  await t.test("it prints what that page shows", async () => {
    assertShown(await runScript(check, cwd), checked);
    assertShown(await serveAndCall([application, start, call], cwd), responses);
    assertShown(await runScript(wait, cwd), waited);
  });

  await t.test("it can stand beside an old host, whose unsafe options it refuses", async () => {
    await run("npm", ["install", "--prefer-offline", "express-rate-limit@7.5.1"], { cwd, env });
    const program = `
      const { Client } = require("distributed-rate-limiter");
      const { RateLimitStore } = require("distributed-rate-limiter/express-rate-limit");
      const store = new RateLimitStore(new Client());
      require("express-rate-limit").rateLimit({ store, skipFailedRequests: true });`;
    await assert.rejects(run("node", ["--eval", program], { cwd }), /upgrade it to/);
  });

  await t.test("it runs the manual's test under Jest, without any configuration", async () => {
    for (const [index, example] of codeBlocks(TESTING, "js").entries()) {
      await writeFile(join(cwd, `example-${index}.test.js`), adapt(example, url));
    }
    await cp(policies, join(cwd, "limits.toml"));
    const jest = [require.resolve("jest/bin/jest"), `--testTimeout=${TIMEOUT_MS}`];
    assert.match((await run("node", jest, { cwd })).stderr, /Tests: +\d+ passed/);
  });

  await t.test("it has types for both formats, and for that page's examples", async () => {
    const source = `
      import { Client } from "distributed-rate-limiter";
      import { startTestNode } from "distributed-rate-limiter/testing";
      startTestNode().then(({ url }) => new Client({ endpoints: [url] }));`;
    const files = ["types.cts", "types.mts"];
    for (const file of files) await writeFile(join(cwd, file), source);
    for (const [index, example] of codeBlocks(FIRST_PAGE, "ts").entries()) {
      await writeFile(join(cwd, `example-${index}.mts`), example);
      files.push(`example-${index}.mts`);
    }
    const options = ["--noEmit", "--strict", "--skipDefaultLibCheck", "--module", "node16"];
    await run("node", [require.resolve("typescript/bin/tsc"), ...options, ...files], { cwd });
  });
});

// TypeDoc and openapi-typescript need the package `typescript` in version 5, which also has a `tsc`.
test("the package is compiled with TypeScript 7", async () => {
  const { stdout } = await run(TSC, ["--version"]);
  assert.match(stdout, /^Version 7\./);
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
    create: 'const app = (await import("fastify")).default({ pluginTimeout: 0 });',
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

const OPEN_WEBSOCKET = `
  import { once } from "node:events";
  import { WebSocket } from "ws";
  await once(httpServer.listen(0, "127.0.0.1"), "listening");
  const caller = new WebSocket("ws://127.0.0.1:" + (httpServer.address() as { port: number }).port);
  await once(caller, "open");
  caller.close();
  httpServer.close();`;

const RESERVE_IN_ROUTE = `
  app.set("env", "test"); // Otherwise Express logs the error that the test provokes.
  app.use((req, res, next) => {
    const reserved = limiter.reserve("api", req.get("x-user") ?? "");
    reserved.then((reservation) => reservation.close()).then(() => next(), next);
  });`;

const FAIL_ON_REQUEST = `
  app.use((req, res, next) => (req.get("x-fail") ? res.sendStatus(500) : next()));`;

const STREAM_ANSWER = `
  async function* streamAnswer(options: { signal: AbortSignal }) {
    yield "Hello";
  }`;

/** Adds what an example takes from earlier ones. If it sets up an application, exports `get`. */
function complete(example: string, endpoint: string): string {
  const lines = [example];
  if (example.includes("answerDenial")) lines.unshift(RESERVE_IN_ROUTE);
  if (example.includes("refund()")) lines.push(FAIL_ON_REQUEST);
  if (example.includes("streamAnswer")) lines.unshift(STREAM_ANSWER);
  if (!example.includes("const limiter")) {
    lines.unshift(`const limiter = new Client({ endpoints: ["${endpoint}"] });`);
  }
  if (!example.includes("import { Client")) {
    lines.unshift('import { Client } from "distributed-rate-limiter";');
  }
  const [, framework] = Object.entries(FRAMEWORKS).find(([name]) => example.includes(name)) ?? [];
  if (framework) {
    if (!example.includes("const app")) lines.unshift(framework.create);
    lines.push(`
      ${example.includes("app.get(") ? "" : framework.route}
      export async function get(headers: Record<string, string>) {
        ${framework.request}
        return status;
      }`);
  }
  if (example.includes("limitUpgrades")) lines.push(OPEN_WEBSOCKET);
  return adapt(lines.join("\n"), endpoint);
}

/** The examples whose types are checked, and which run in this process. */
const examples = [
  ...codeBlocks(CLIENT + MIDDLEWARE, "ts").map((code) => complete(code, url)),
  ...codeBlocks(REFERENCE + FRAMEWORKS_PAGE, "ts").map((code) => complete(code, url)),
  ...codeBlocks(REPLACING_REDIS, "ts").map((code) => complete(code, devUrl)),
];

test("each block of the pages without tabs is in the language that is run below", () => {
  const pages = REFERENCE + FRAMEWORKS_PAGE + REPLACING_REDIS;
  assert.deepEqual(codeBlocks(pages), codeBlocks(pages, "ts"));
});

/** Checks the examples' types, and returns the paths of their JavaScript. */
async function compileExamples(): Promise<string[]> {
  const sources = [];
  for (const [index, example] of examples.entries()) {
    const path = `${PACKAGE}/build/manual-example-${index}.ts`;
    await writeFile(path, example);
    sources.push(path);
  }
  const options = ["--ignoreConfig", "--strict", "--skipLibCheck", "--types", "node"];
  options.push("--module", "nodenext", "--target", "es2024");
  await run(TSC, [...options, ...sources]).catch((error) => assert.fail(error.stdout));
  return sources.map((path) => path.replace(/ts$/, "js"));
}

test("the later pages' examples run, with every function that they define", async (t) => {
  const paths = await compileExamples();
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
    if (code.includes("answerDenial")) assert.equal(await get({}), 500, code);
    if (code.includes("refund()")) {
      assert.equal(await get({ "x-user": "unlucky", "x-fail": "yes" }), 500);
      await until(async () => (await admin.usage("api", "unlucky")).limits[0]?.used === 0);
    }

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
  await writeFile(path, adapt(await read("src/sdk/typescript/examples/basic.js"), devUrl));
  const { stdout } = await run("node", [path, devUrl]);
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
    denialCacheSize: 10,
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
  await run("node", ["--input-type=module", "--eval", program], {
    cwd: PACKAGE,
    timeout: TIMEOUT_MS,
  });
});

test("a client without any endpoints says how to give them", async () => {
  const program = 'new (require("distributed-rate-limiter").Client)()';
  const env = { ...process.env, RATELIMIT_ENDPOINTS: undefined };
  await assert.rejects(
    run("node", ["--eval", program], { cwd: PACKAGE, env }),
    /RATELIMIT_ENDPOINTS/,
  );
});
