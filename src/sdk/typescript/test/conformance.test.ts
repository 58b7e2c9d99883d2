// Runs the table that tests/sdk/README.md describes.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { after, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import {
  type Check,
  Client,
  type ClientOptions,
  type HeaderStyle,
  KeyHash,
  type KeyRef,
  type Outcome,
  type OverrideEntry,
  type OverrideLayer,
  type OverridePatch,
  RateLimitExceededError,
  RateLimiterError,
  type Reservation,
  type UsageReport,
} from "distributed-rate-limiter";
import { admitted, type Rule, rateLimit } from "distributed-rate-limiter/express";
import express from "express";
import { PATIENT, post, REPOSITORY, startCluster, TIMEOUT_MS } from "./support.js";

interface Step extends Check {
  op: string;
  fault?: string;
  checks: Check[];
  costs: number[];
  reservation: string;
  as: string;
  id?: string;
  ttl_ms?: number;
  limits?: string[];
  tier?: string | null;
  note?: string;
  hold?: string;
  headers?: HeaderStyle;
  refund?: boolean;
  request: string;
  expires_in_ms?: number;
  reset_day?: number;
  timezone?: string;
  layer: OverrideLayer;
  clear?: string[];
  literal?: boolean;
  entry_of?: "overrides" | "usage";
  by?: "hash" | "text";
  used: (number | null)[];
  ms: number;
  expect?: unknown;
  error?: string | true;
  may_have_counted?: boolean;
  max_hold_ms?: number;
  max_wait_ms?: number;
  duration_ms?: number;
  retry_after?: string | null;
  start?: string;
  call: string;
  times: number;
  steps: Step[];
}

interface Case {
  name: string;
  needs?: string[];
  setup?: string;
  steps: Step[];
  client?: {
    on_unavailable?: "allow" | "deny";
    rebalance_interval_ms?: number;
    denial_cache_size?: number;
    timeout_ms?: number;
    callback_fails?: boolean;
  };
}

interface StartedCall {
  op: string;
  result: Promise<unknown>;
  controller: AbortController;
}

type Operations = Record<string, () => unknown>;

const MAX_CHECKS = 16;
const table: Case[] = JSON.parse(readFileSync(`${REPOSITORY}tests/sdk/conformance.json`, "utf8"));
const cases = table.filter(({ needs }) => !needs?.includes("reconnect"));

/** Whether a case fills the node's queue of waiters, or starts a crowd of calls. */
function needsNodeToItself({ setup, steps }: Case): boolean {
  return setup === "crowded" || steps.some((step) => step.op === "repeat" && step.steps[0]?.start);
}

function describeOverride(entry: OverrideEntry | undefined) {
  return entry && { ...entry, expires: entry.expiresInMs !== undefined };
}

function describeUsage(usage: UsageReport) {
  const limits = usage.limits.map((each) => ({ ...each, resetsAtMs: each.resetsAt?.getTime() }));
  return { ...usage, limits };
}

async function listedKey(client: Client, step: Step): Promise<KeyRef> {
  const { policy, by } = step;
  const listing =
    step.entry_of === "usage" ? client.listUsage(policy) : client.listOverrides({ policy });
  const entries = [];
  for await (const entry of listing) entries.push(entry);
  const [entry] = entries;
  assert.ok(entry && entries.length === 1, JSON.stringify(entries));
  if (by === "hash") return new KeyHash(entry.key);
  return by === "text" ? entry.key : entry;
}

function operations(
  client: Client,
  reservations: Map<string, Reservation>,
  tokens: Map<string, string>,
  step: Step,
  keyRef: KeyRef,
  signal?: AbortSignal,
): Operations {
  const reservation = () => reservations.get(step.reservation) ?? assert.fail("no reservation");
  const { policy, cost, limit, limits, tier, timezone, layer, id, max_hold_ms: maxHoldMs } = step;
  const { ttl_ms: ttlMs, expires_in_ms: expiresInMs, reset_day: resetDay } = step;
  const { literal } = step;
  const token = tokens.get(step.reservation);
  const maxWaitMs = step.max_wait_ms;
  const key = step.key === "*" ? crypto.randomUUID() : step.key;
  return {
    check: () => client.check(policy, key, { cost, limit, signal }),
    peek: () => client.peek(policy, key, { cost, limit, signal }),
    wait: () => client.wait(policy, key, { cost, maxWaitMs, signal }),
    pause: async () => ({
      pausedForMs: await client.pause(policy, keyRef, step.duration_ms ?? step.retry_after, {
        limit,
        literal: step.literal,
      }),
    }),
    wait_all: () => client.waitAll(step.checks, { maxWaitMs, signal }),
    check_all: () => client.checkAll(step.checks, { signal }),
    charge: () => client.charge(policy, key, { cost, limit }),
    charge_all: async () => ({ charges: await client.chargeAll(step.checks) }),
    reserve: async () => {
      const options = { id, ttlMs, maxHoldMs, maxWaitMs, signal };
      const reserved = await client.reserveAll(step.checks, options);
      reservations.set(step.as, reserved);
      return reserved;
    },
    detach: () => tokens.set(step.reservation, reservation().detach()),
    settle: () =>
      token === undefined ? reservation().settle(step.costs) : client.settle(token, step.costs),
    look: () => ({ lost: reservation().signal.aborted }),
    renew: () => reservation().renew(),
    cancel: () => (token === undefined ? reservation().cancel() : client.cancel(token)),
    reset: () => client.reset(policy, keyRef, { limit, literal }),
    set_usage: () => client.setUsage(policy, keyRef, step.used, { literal: step.literal }),
    set_override: () =>
      client.setOverride(policy, keyRef, {
        limits,
        tier,
        expiresInMs,
        resetDay,
        timezone,
        clear: step.clear?.map((name) => (name === "reset_day" ? "resetDay" : name)),
        literal: step.literal,
      } as OverridePatch),
    block: () =>
      client.block(policy, keyRef, { expiresInMs, note: step.note, literal: step.literal }),
    unblock: () => client.unblock(policy, keyRef, { literal }),
    get_override: async () => ({
      override: describeOverride(await client.getOverride(policy, keyRef, { layer, literal })),
    }),
    delete_override: () => client.deleteOverride(policy, keyRef, { layer, literal }),
    list_overrides: async () => {
      const entries = [];
      for await (const entry of client.listOverrides({ policy, layer })) entries.push(entry);
      return { overrides: entries.sort((a, b) => (a.key < b.key ? -1 : 1)).map(describeOverride) };
    },
    sleep: () => sleep(step.ms),
  };
}

function assertSubset(actual: unknown, expected: unknown, path: string): void {
  if (typeof expected !== "object" || expected === null) {
    assert.equal(actual ?? null, expected, `${path} is ${actual}, not ${expected}`);
    return;
  }
  if ("min" in expected || "max" in expected) {
    const { min = 0, max = Infinity } = expected as { min?: number; max?: number };
    assert.ok(min <= Number(actual) && Number(actual) <= max, `${path} is ${actual}`);
    return;
  }
  if (Array.isArray(expected)) assert.equal((actual as unknown[]).length, expected.length, path);
  for (const [name, value] of Object.entries(expected)) {
    const property = name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
    assertSubset((actual as Record<string, unknown>)[property], value, `${path}.${property}`);
  }
}

async function assertResult(result: Promise<unknown>, step: Step): Promise<void> {
  const label = JSON.stringify(step);
  if (!step.error) return assertSubset(await result, step.expect ?? {}, label);
  await assert.rejects(result, RateLimiterError, label);
  if (step.error !== true) await assert.rejects(result, { code: step.error });
  if (step.expect) {
    const error = await result.catch((error) => error);
    assert.ok(error instanceof RateLimitExceededError, label);
    // A `wait` step expects the fields of its only decision.
    assertSubset({ ...error.result.decisions[0], ...error.result }, step.expect, label);
  }
  if ("may_have_counted" in step)
    await assert.rejects(result, { mayHaveCounted: step.may_have_counted });
}

/** An Express application whose one middleware makes the checks that each request lists. */
class Application {
  readonly #server: http.Server;
  readonly #listening: Promise<unknown>;
  /** Emits a held request's name with its response, once its handler is running. */
  readonly #handlers = new EventEmitter();
  readonly #finishers = new Map<string, () => Promise<unknown>>();

  constructor(client: Client) {
    const rules = Array.from({ length: MAX_CHECKS }, (_, index): Rule<express.Request> => {
      const checkOf = (req: express.Request): Check => req.body.checks[index];
      return {
        skip: (req) => checkOf(req) === undefined,
        policy: (req) => checkOf(req).policy,
        key: (req) => checkOf(req).key,
        cost: (req) => checkOf(req).cost ?? 1,
        limit: (req) => checkOf(req).limit,
      };
    });
    const limit: express.RequestHandler = (req, res, next) => {
      const options = { headers: req.body.headers, refundable: "refund" in req.body };
      return rateLimit(client, rules, options)(req, res, next);
    };
    const app = express().post("/", express.json(), limit, async (req, res) => {
      if (req.body.refund) await Promise.all([admitted(req)?.refund(), admitted(req)?.refund()]);
      if (req.body.hold) this.#handlers.emit(req.body.hold, res);
      else res.end();
    });
    this.#server = http.createServer({ keepAliveTimeout: 0 }, app).listen(0, "127.0.0.1");
    this.#listening = once(this.#server, "listening");
  }

  async request(step: Step): Promise<unknown> {
    if (!step.hold) return this.#send(step);
    const running = once(this.#handlers, step.hold);
    const response = this.#send(step);
    const rejected = response.then(({ status }) => assert.fail(`the response is ${status}`));
    const [res] = await Promise.race([running, rejected]);
    this.#finishers.set(step.hold, () => {
      res.end();
      return response;
    });
    return {};
  }

  finish(name: string): Promise<unknown> {
    const finish = this.#finishers.get(name) ?? assert.fail("no such request");
    return finish();
  }

  close(): void {
    this.#server.close().closeAllConnections();
  }

  async #send(step: Step) {
    await this.#listening;
    const { port } = this.#server.address() as AddressInfo;
    const response = await fetch(`http://127.0.0.1:${port}`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(step),
    });
    const names = ["ratelimit", "ratelimit-policy", "retry-after", "cache-control"];
    names.push("x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset");
    const headers = Object.fromEntries(names.map((name) => [name, response.headers.get(name)]));
    return { status: response.status, message: await response.text(), headers };
  }
}

/** The state of one case. */
class Runner implements AsyncDisposable {
  readonly #observer: Client;
  readonly #proxy: string;
  readonly #options: ClientOptions;
  readonly #reservations = new Map<string, Reservation>();
  readonly #tokens = new Map<string, string>();
  readonly #calls = new Map<string, StartedCall>();
  readonly #log: string[] = [];
  readonly #outcomes: Outcome[] = [];
  #client: Client;
  #application: Application | undefined;

  constructor(observer: Client, connection: ClientOptions, options: Case["client"], proxy = "") {
    const log = (line: string) => this.#log.push(line);
    this.#observer = observer;
    this.#proxy = proxy;
    this.#options = {
      ...connection,
      timeoutMs: options?.timeout_ms ?? PATIENT.timeoutMs,
      onUnavailable: options?.on_unavailable,
      rebalanceIntervalMs: options?.rebalance_interval_ms,
      denialCacheSize: options?.denial_cache_size,
      logger: { warn: log, info: log },
      onOutcome: (outcome) => {
        this.#outcomes.push({ ...outcome, error: (outcome.error as RateLimiterError)?.code });
        if (options?.callback_fails) throw new Error("the callback failed");
      },
    };
    this.#client = new Client(this.#options);
  }

  async run(steps: Step[]): Promise<void> {
    for (const step of steps) {
      if (step.start) {
        const controller = new AbortController();
        const result = this.#execute(step, controller.signal);
        result.catch(() => {});
        this.#calls.set(step.start, { op: step.op, result, controller });
      } else {
        await assertResult(this.#execute(step), step);
      }
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    this.#application?.close();
    return this.#client.close();
  }

  async #execute(step: Step, signal?: AbortSignal): Promise<unknown> {
    const call = () => this.#calls.get(step.call) ?? assert.fail("no such call");
    const keyRef = step.entry_of ? await listedKey(this.#client, step) : step.key;
    const all: Operations = {
      ...operations(this.#client, this.#reservations, this.#tokens, step, keyRef, signal),
      usage: async () =>
        describeUsage(
          await this.#observer.usage(step.policy, keyRef, {
            limit: step.limit,
            literal: step.literal,
          }),
        ),
      request: () => {
        this.#application ??= new Application(this.#client);
        return this.#application.request(step);
      },
      finish: () => this.#application?.finish(step.request),
      fault: () => post(this.#proxy, step),
      requests: () => post(this.#proxy, step),
      repeat: () => this.run(Array(step.times).fill(step.steps).flat()),
      eventually: () => this.#eventually(step.steps),
      join: () => call().result,
      abandon: async () => {
        const { op, result, controller } = call();
        controller.abort();
        if (["check", "wait", "wait_all", "reserve"].includes(op)) await result.catch(() => {});
      },
      close: () => this.#client.close(),
      reopen: async () => {
        await this.#client.close();
        this.#client = new Client(this.#options);
        this.#application?.close();
        this.#application = undefined;
      },
      logs: () => this.#countLogs(),
      clear_logs: () => this.#log.splice(0),
      outcomes: () => ({ outcomes: this.#outcomes }),
    };
    const operation = all[step.op] ?? assert.fail(`unknown op ${step.op}`);
    return operation();
  }

  async #eventually(steps: Step[]): Promise<void> {
    const deadline = performance.now() + TIMEOUT_MS;
    for (;;) {
      try {
        return await this.run(steps);
      } catch (error) {
        if (performance.now() > deadline) throw error;
        await sleep(20);
      }
    }
  }

  #countLogs() {
    assert.doesNotMatch(this.#log.join("\n"), /secret/);
    const count = (start: string) => this.#log.filter((line) => line.startsWith(start)).length;
    return {
      warnings: count("rate limiter check failed"),
      recoveries: count("rate limiter recovered"),
    };
  }
}

// The ordinary cases need a fresh cluster for each transport. The fault cases share one.
const [first, second] = await Promise.all([startCluster(), startCluster()]);
after(() => Promise.all([first.stop(), second.stop()]));

for (const [transport, options, cluster] of [
  ["node:http", {}, first],
  ["fetch", { fetch }, second],
] as const) {
  describe(`conformance over ${transport}`, () => {
    const connection = { ...options, endpoints: cluster.endpoints, token: cluster.admin_token };
    const observer = new Client({ ...connection, ...PATIENT });
    for (const { name, steps } of cases.filter((each) => !each.client)) {
      test(name, async () => {
        await using runner = new Runner(observer, connection, { denial_cache_size: 1000 });
        await runner.run(steps);
      });
    }
  });

  const testFaults = (faultCases: Case[]) => {
    const observer = new Client({ endpoints: second.endpoints, ...PATIENT });
    for (const faultCase of faultCases) {
      // `fetch` gives its caller no say in which connection it uses.
      const skip = transport === "fetch" && faultCase.steps.some(({ fault }) => fault === "stale");
      test(faultCase.name, { skip }, async () => {
        const { endpoints, token, proxy, steps } = await post(second.control, faultCase);
        const connection = { ...options, endpoints, token };
        await using runner = new Runner(observer, connection, faultCase.client, proxy);
        await runner.run(steps);
      });
    }
  };
  const { crowds = [], others = [] } = Object.groupBy(
    cases.filter((each) => each.client),
    (each) => (needsNodeToItself(each) ? "crowds" : "others"),
  );
  describe(`faults over ${transport}`, { concurrency: 8 }, () => testFaults(others));
  describe(`crowds over ${transport}`, () => testFaults(crowds));
}
