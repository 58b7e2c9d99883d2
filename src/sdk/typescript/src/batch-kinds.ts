// The calls that can share a request, and how their responses are read.

import type { Attempts } from "./attempts.js";
import type { BatchKind, Entry } from "./batcher.js";
import { UnknownReservationError } from "./errors.js";
import {
  type CheckResult,
  decodeBody,
  decodeCheckResult,
  decodeProblem,
  expectNoContent,
  objects,
  objectsOrNulls,
} from "./protocol.js";
import type { HttpResponse } from "./transport.js";

export const CHECKS: BatchKind<CheckResult> = {
  path: "/v1/batch",
  isUrgent: false,
  decode(response, sent) {
    const body = decodeBody(response, 200);
    const results = sent.length === 1 ? [body] : objects(body, "results", sent.length);
    return results.map((result, index) =>
      "decisions" in result || !("code" in result)
        ? decodeCheckResult(result, (sent[index] as Entry).checkCount)
        : decodeProblem(result),
    );
  },
};

export const SETTLEMENTS: BatchKind<void> = {
  path: "/v1/settlements",
  isUrgent: true,
  decode(response, sent, attempts) {
    if (sent.length === 1) return [expectReleased(response, attempts)];
    return objectsOrNulls(decodeBody(response, 200), "results", sent.length).map((problem) => {
      const error = problem ? decodeProblem(problem) : undefined;
      return wasDoneEarlier(error, attempts) ? undefined : error;
    });
  },
};

/** Throws unless the reservation was settled or cancelled, by this attempt or by an earlier one. */
export function expectReleased(response: HttpResponse, attempts: Attempts): void {
  try {
    expectNoContent(response);
  } catch (error) {
    if (!wasDoneEarlier(error, attempts)) throw error;
  }
}

function wasDoneEarlier(error: unknown, attempts: Attempts): boolean {
  return attempts.mayHaveCounted && error instanceof UnknownReservationError;
}
