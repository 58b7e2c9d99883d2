import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import http from "node:http";
import { describe, type TestContext, test } from "node:test";
import type { Client } from "distributed-rate-limiter";
import type { Redis } from "ioredis";
import ts from "typescript";
import { listen, PACKAGE, REPOSITORY, times } from "../support.js";
import { OUTAGE, type Servers } from "./servers.js";

/** The window of most cases. No test lasts for a sixth of it. */
export const HOUR_MS = 3_600_000;

export type Backend = { redis: Redis } | { client: Client; policy?: string };

export interface Reply {
  status: number;
  headers: Record<string, string>;
  body: string;
}

export type Get = (path?: string, headers?: Record<string, string>) => Promise<Reply>;

/** A path, or the headers of a request for `/`. */
type Step = string | Record<string, string>;

export interface Case<Options> {
  /** Are added to a limit of 2 per hour. */
  options: Options;
  /** The store methods and other names that the case covers, besides those of `options`. */
  covers?: string[];
  /** The case's name in the manual, if its names alone are not specific enough. */
  label?: string;
  /** Are sent one at a time. By default, four requests for `/`. */
  requests?: Step[];
  /** The statuses with Redis, which show that the case exercises its options. */
  statuses?: number[];
  isStoreDown?: boolean;
  /** Our statuses, if they differ. Otherwise statuses, headers and bodies must all be equal. */
  stricter?: number[];
  /** The error with which our application fails to start. */
  refused?: RegExp;
  /** How we differ from Redis, in whole sentences for the manual. */
  note?: string;
}

export interface Host<Options> {
  name: string;
  /** The types that declare the host's options and store methods, by file in node_modules. */
  declarations: Record<string, string[]>;
  /** Names that no case can exercise, with the reason. */
  inapplicable: Record<string, string>;
  cases: Case<Options>[];
  application(backend: Backend, prefix: string, options?: Options): Promise<http.RequestListener>;
}

export function describeHost<Options extends object>(host: Host<Options>, servers: Servers): void {
  describe(host.name, () => {
    for (const testCase of host.cases) {
      test(labelOf(testCase), (t) => compare(t, host, testCase, servers));
    }

    test("two instances under concurrent requests admit as many as with Redis", async (t) => {
      for (const backend of [
        () => ({ redis: servers.redis }),
        () => ({ client: servers.connect() }),
      ]) {
        const prefix = randomUUID();
        const instances = await times(2, () => deploy(t, host, backend(), undefined, prefix));
        const replies = await Promise.all(instances.map((get) => times(15, () => get())));
        assert.equal(admitted(replies.flat()), 2);
      }
    });

    test("the cases cover every option and store method", () => {
      const listed = new Set([...host.cases.flatMap(namesOf), ...Object.keys(host.inapplicable)]);
      const declared = Object.entries(host.declarations).flatMap(declaredNames);
      assert.deepEqual(
        declared.filter((name) => !listed.has(name)),
        [],
      );
    });

    test("the manual's table is up to date", () => {
      const path = `${REPOSITORY}src/docs/sdks/typescript-frameworks.md`;
      const page = readFileSync(path, "utf8");
      const table = new RegExp(`(?<=<!-- generated: ${host.name} -->\n).*?(?=<!-- end -->)`, "s");
      if (process.env.UPDATE_MANUAL) writeFileSync(path, page.replace(table, tableOf(host)));
      else assert.equal(page.match(table)?.[0], tableOf(host), "run UPDATE_MANUAL=1 npm test");
    });
  });
}

async function compare<Options>(
  t: TestContext,
  host: Host<Options>,
  testCase: Case<Options>,
  servers: Servers,
) {
  const { options, isStoreDown, stricter, refused } = testCase;
  const { requests = ["/", "/", "/", "/"], statuses = [200, 200, 429, 429] } = testCase;
  const redis = isStoreDown ? servers.disconnectedRedis : servers.redis;
  const client = isStoreDown ? servers.connect(OUTAGE) : servers.client;

  const theirs = await send(await deploy(t, host, { redis }, options), requests);
  assert.deepEqual(statusesOf(theirs), statuses, "the statuses with Redis");
  if (refused) return assert.rejects(deploy(t, host, { client }, options), refused);

  const ours = await send(await deploy(t, host, { client }, options), requests);
  for (const [index, { status }] of ours.entries()) {
    assert.ok(status !== 200 || statuses[index] === 200, `only we admit request ${index}`);
  }
  if (stricter) assert.deepEqual(statusesOf(ours), stricter);
  else assert.deepEqual(ours.map(withoutElapsedTime), theirs.map(withoutElapsedTime));
}

/** Starts an application, by default with counts of its own. */
export async function deploy<Options>(
  t: TestContext,
  host: Host<Options>,
  backend: Backend,
  options?: Options,
  prefix: string = randomUUID(),
): Promise<Get> {
  const server = http.createServer(await host.application(backend, prefix, options));
  const { url } = await listen(t, server);
  return async (path = "/", headers = {}) => {
    const response = await fetch(url + path, { headers });
    const relevant: Record<string, string> = {};
    response.headers.forEach((value, name) => {
      if (/^x-|ratelimit|retry/.test(name)) relevant[name] = value;
    });
    return {
      status: response.status,
      headers: relevant,
      body: await response.text(),
    };
  };
}

export async function send(get: Get, requests: Step[]): Promise<Reply[]> {
  const replies: Reply[] = [];
  for (const step of requests) {
    replies.push(await (typeof step === "string" ? get(step) : get("/", step)));
  }
  return replies;
}

export function statusesOf(replies: Reply[]): number[] {
  return replies.map(({ status }) => status);
}

export function admitted(replies: Reply[]): number {
  return replies.filter(({ status }) => status === 200).length;
}

/** Makes the times from 50 to 60 minutes equal. 3601 seconds, which exceed the window, still differ. */
function withoutElapsedTime(reply: Reply): string {
  const now = Math.ceil(Date.now() / 1000);
  return JSON.stringify(reply)
    .replace(/\b\d{10}\b/g, (timestamp) => String(Number(timestamp) - now))
    .replace(/\b3[0-5]\d\d\b/g, "3600")
    .replace(/(5\d|60) minutes/, "1 hour");
}

/** Returns the members of some types in a declaration file. */
function declaredNames([file, types]: [string, string[]]): string[] {
  const text = readFileSync(`${PACKAGE}/node_modules/${file}`, "utf8");
  const members = new Map<string, readonly ts.TypeElement[]>();
  const visit = (node: ts.Node) => {
    if (ts.isInterfaceDeclaration(node)) members.set(node.name.text, node.members);
    if (ts.isTypeAliasDeclaration(node) && ts.isTypeLiteralNode(node.type)) {
      members.set(node.name.text, node.type.members);
    }
    node.forEachChild(visit);
  };
  visit(ts.createSourceFile(file, text, ts.ScriptTarget.Latest, true));
  return types
    .flatMap((type) => members.get(type) ?? assert.fail(`${file} does not declare ${type}`))
    .map((member) => (member.name ?? member).getText());
}

function namesOf({ options, covers = [] }: Case<object>): string[] {
  return [...Object.keys(options), ...covers];
}

function labelOf(testCase: Case<object>): string {
  return testCase.label ?? codeList(namesOf(testCase));
}

function codeList(names: string[]): string {
  return names.map((name) => `\`${name}\``).join(", ");
}

/** Returns a table of the differences from Redis, and the sentence that follows it. */
function tableOf({ cases, inapplicable }: Host<object>): string {
  const labelsByNote = new Map<string, Set<string>>();
  const addDifference = (note: string, labels: string[]) => {
    labelsByNote.set(note, new Set([...(labelsByNote.get(note) ?? []), ...labels]));
  };
  for (const testCase of cases) {
    const { refused, stricter, note } = testCase;
    const labels = labelOf(testCase).split(", ");
    assert.ok(note || !(refused || stricter), `${labels} differs from Redis, and needs a note`);
    if (note) addDifference(note, labels);
  }
  for (const [name, note] of Object.entries(inapplicable)) addDifference(note, [codeList([name])]);

  const rows = [...labelsByNote].map(
    ([note, labels]) => `| ${[...labels].join(", ")} | ${note} |\n`,
  );
  const table = `| Option or method | Difference from Redis |\n|---|---|\n${rows.join("")}`;
  return `${table}\nThe other options and methods work as they do with Redis.\n`;
}

/** Requests from addresses of one IPv6 /64, of another in the same /56, and of another /56. */
export const IPV6_REQUESTS = ["::1", "::2", "::3", ":0:1::1", ":0:100::1"].map((suffix) => ({
  "x-forwarded-for": `2001:db8${suffix}`,
}));

/** Keys that a node would reject or alter, in JSON, three times each. */
const ODD_KEYS = ["", `${"k".repeat(300)}a`, `${"k".repeat(300)}b`, "\ud800", "\0 &+%", 7, null];
export const ODD_KEY_CASE = {
  label: "`keyGenerator`",
  requests: ODD_KEYS.flatMap((key) => Array(3).fill({ key: JSON.stringify(key) })),
  statuses: ODD_KEYS.flatMap(() => [200, 200, 429]),
};

export const OUTAGE_CASE = {
  isStoreDown: true,
  statuses: [200, 200, 200, 200],
  note: "It lets requests pass only during an outage. Any other error fails the request.",
};
