import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { cp, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";
import { Client } from "distributed-rate-limiter";
import { PATIENT, REPOSITORY, startCluster, times } from "./support.js";

const PACKAGE = `${REPOSITORY}src/sdk/typescript`;
const run = promisify(execFile);

const cluster = await startCluster("--nodes", "1");
after(() => cluster.stop());
const [endpoint] = cluster.endpoints;

/** Returns the first TypeScript block of a page that contains `text`. */
async function codeBlock(page: string, text: string): Promise<string> {
  const blocks = (await readFile(page, "utf8")).match(/(?<=```ts\n).*?(?=```)/gs);
  const block =
    blocks?.find((code) => code.includes(text)) ?? assert.fail(`no "${text}" in ${page}`);
  return block.replace("http://127.0.0.1:7480", endpoint);
}

test("the package installs from a clone, and runs the front page's example", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "sdk-"));
  t.after(() => rm(directory, { recursive: true }));
  const [clone, cwd] = [join(directory, "clone"), join(directory, "app")];
  const filter = (path: string) => !["build", "dist", "node_modules"].includes(basename(path));
  await cp(PACKAGE, clone, { recursive: true, filter });
  await mkdir(cwd);
  await writeFile(join(cwd, "package.json"), '{"type": "module"}');
  // `npm test` puts this package's compiler on the path, but users do not have it.
  const PATH = process.env.PATH?.replace(/[^:]*node_modules[^:]*:/g, "");
  const env = {
    ...process.env,
    PATH,
    npm_config_prefer_offline: "true",
    npm_config_audit: "false",
  };
  await run("npm", ["install", "--install-links", clone], { cwd, env });
  await rm(clone, { recursive: true });
  await readFile(join(cwd, "node_modules/distributed-rate-limiter/dist/index.d.ts"));

  await writeFile(join(cwd, "main.js"), await codeBlock(`${REPOSITORY}README.md`, "Client"));
  assert.equal((await run("node", ["main.js"], { cwd })).stdout, "");
  await new Client({ endpoints: [endpoint], ...PATIENT }).check("api", "user-42", { cost: 99 });
  assert.match((await run("node", ["main.js"], { cwd })).stdout, /^retry after \d+ ms/);
});

test("the core imports nothing from Node, except in its optional transport", async () => {
  const modules = new Set(["index.js", "hono.js", "fetch-transport.js"]);
  for (const module of modules) {
    const source = await readFile(`${PACKAGE}/dist/${module}`, "utf8");
    for (const [, specifier = ""] of source.matchAll(/^(?:import|export) .* from "(.*)";$/gm)) {
      if (specifier.startsWith("./")) modules.add(specifier.slice(2));
      else assert.equal(specifier, "#transport");
    }
  }
  assert.ok(modules.has("endpoints.js"));
});

test("the Express example limits users and addresses in at most 8 lines", async (t) => {
  const block = await codeBlock(`${PACKAGE}/README.md`, "distributed-rate-limiter/express");
  assert.ok(block.split("\n").filter(Boolean).length <= 8);
  const program = `
    import express from "express";
    const app = express();
    ${block}
    const server = app.use((req, res) => res.end()).listen(0, () => console.log(server.address().port));`;
  const child = spawn("node", ["--input-type=module", "--eval", program], {
    cwd: PACKAGE,
    stdio: ["ignore", "pipe", "inherit"],
  });
  t.after(() => child.kill());
  const [port] = await child.stdout.take(1).toArray();
  const get = () =>
    fetch(`http://127.0.0.1:${Number(`${port}`)}`, { headers: { "x-user": "ann" } });
  const responses = await times(110, get);
  assert.equal(responses.filter((response) => response.ok).length, 100);
  assert.equal(responses.filter((response) => response.status === 429).length, 10);
  assert.equal(
    responses[0]?.headers.get("ratelimit-policy"),
    '"user";q=100;w=60, "ip";q=1000;w=3600',
  );
});

test("the runnable example runs", async () => {
  const { stdout } = await run("node", [`${PACKAGE}/examples/basic.js`, endpoint]);
  assert.match(stdout, /used 4 of 100/);
});
