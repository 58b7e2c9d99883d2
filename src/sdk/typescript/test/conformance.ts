import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";
import type { Check, Client, Reservation } from "distributed-rate-limiter";
import { REPOSITORY } from "./support.js";

interface Step extends Check {
  op: keyof ReturnType<typeof operations>;
  checks: Check[];
  costs: number[];
  reservation: string;
  as: string;
  id?: string;
  expect?: unknown;
  error?: string;
}

const cases: { name: string; steps: Step[] }[] = JSON.parse(
  readFileSync(`${REPOSITORY}tests/sdk/conformance.json`, "utf8"),
);

function operations(client: Client, reservations: Map<string, Reservation>, step: Step) {
  const reservation = () => reservations.get(step.reservation) ?? assert.fail("no reservation");
  return {
    check: () => client.check(step.policy, step.key, step),
    check_all: () => client.checkAll(step.checks),
    usage: async () => ({ limits: await client.usage(step.policy, step.key, step) }),
    reserve: async () =>
      reservations.set(step.as, await client.reserveAll(step.checks, step)).get(step.as),
    settle: () => reservation().settle(step.costs),
    renew: () => reservation().renew(),
    cancel: () => reservation().cancel(),
    reset: () => client.reset(step.policy, step.key, step),
  };
}

function assertSubset(actual: unknown, expected: unknown, path: string): void {
  if (typeof expected !== "object" || expected === null) {
    assert.equal(actual, expected, `${path} is ${actual}, not ${expected}`);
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
