import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Check, Client, Override, OverrideEntry, Reservation } from "distributed-rate-limiter";
import { REPOSITORY } from "./support.js";

interface Step extends Check {
  op: keyof ReturnType<typeof operations>;
  checks: Check[];
  costs: number[];
  reservation: string;
  as: string;
  id?: string;
  ttl_ms?: number;
  limits?: string[];
  tier?: string;
  expires_in_ms?: number;
  reset_day?: number;
  used: (number | null)[];
  ms: number;
  expect?: unknown;
  error?: string;
}

const cases: { name: string; steps: Step[] }[] = JSON.parse(
  readFileSync(`${REPOSITORY}tests/sdk/conformance.json`, "utf8"),
);

function describeOverride(entry: OverrideEntry | undefined) {
  return entry && { ...entry, expires: entry.expiresInMs !== undefined };
}

function operations(client: Client, reservations: Map<string, Reservation>, step: Step) {
  const reservation = () => reservations.get(step.reservation) ?? assert.fail("no reservation");
  const { policy, key, limits, tier, id } = step;
  const { ttl_ms: ttlMs, expires_in_ms: expiresInMs, reset_day: resetDay } = step;
  return {
    check: () => client.check(policy, key, step),
    check_all: () => client.checkAll(step.checks),
    usage: async () => ({ limits: await client.usage(policy, key, step) }),
    reserve: async () =>
      reservations.set(step.as, await client.reserveAll(step.checks, { id, ttlMs })).get(step.as),
    settle: () => reservation().settle(step.costs),
    renew: () => reservation().renew(),
    cancel: () => reservation().cancel(),
    reset: () => client.reset(policy, key, step),
    set_usage: () => client.setUsage(policy, key, step.used),
    set_override: () =>
      client.setOverride(policy, key, { limits, tier, expiresInMs, resetDay } as Override),
    block: () => client.block(policy, key, { expiresInMs }),
    get_override: async () => ({
      override: describeOverride(await client.getOverride(policy, key)),
    }),
    delete_override: () => client.deleteOverride(policy, key),
    list_overrides: async () => {
      const entries = [];
      for await (const entry of client.listOverrides({ policy })) entries.push(entry);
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
  if (Array.isArray(expected)) assert.equal((actual as unknown[]).length, expected.length, path);
  for (const [name, value] of Object.entries(expected)) {
    const property = name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
    assertSubset((actual as Record<string, unknown>)[property], value, `${path}.${property}`);
  }
}

/** Declares a test for each case. Callers share their clusters, since starting one is slow. */
export function describeConformance(transport: string, client: Client): void {
  describe(`conformance over ${transport}`, () => {
    for (const { name, steps } of cases) {
      test(name, async () => {
        const reservations = new Map<string, Reservation>();
        for (const [index, step] of steps.entries()) {
          const result: Promise<unknown> = operations(client, reservations, step)[step.op]();
          if (step.error) await assert.rejects(result, { code: step.error });
          else assertSubset(await result, step.expect ?? {}, `steps[${index}]`);
        }
      });
    }
  });
}
