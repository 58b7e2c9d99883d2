// What the middleware for Express and for Fastify do with a response of Node's HTTP server.

import type { ServerResponse } from "node:http";
import { isBlocked } from "./headers.js";
import type { Verdict } from "./middleware.js";
import { addHeaders, PERMIT_HEADERS, type ResponseHeaders } from "./response-headers.js";

export function headersOf(res: ServerResponse): ResponseHeaders {
  return {
    names: () => res.getHeaderNames(),
    get: (name) => res.getHeader(name),
    set: (name, value) => res.setHeader(name, value),
    append: (name, value) =>
      res.setHeader(name, [res.getHeader(name) ?? [], value].flat().join(", ")),
    delete: (name) => res.removeHeader(name),
  };
}

/** The parts of Fastify's reply that hold headers. */
interface Reply {
  raw: ServerResponse;
  getHeaders(): object;
  removeHeader(name: string): unknown;
}

/** Sets headers on Node's response, so that a handler that takes it over sends them too. */
export function headersOfReply(reply: Reply): ResponseHeaders {
  const raw = headersOf(reply.raw);
  return {
    ...raw,
    names: () => Object.keys(reply.getHeaders()),
    delete(name) {
      reply.removeHeader(name);
      raw.delete(name);
    },
  };
}

export function applyVerdict(response: ResponseHeaders, verdict: Verdict): void {
  // An earlier middleware may have listed permits that the caller cannot use.
  if (verdict.decision?.decisions.some(isBlocked)) PERMIT_HEADERS.forEach(response.delete);
  addHeaders(response, verdict.headers, verdict.rejection !== undefined);
}

/**
 * A hang-up is how a stream ordinarily ends. Before the response has begun, it is not the end, or a
 * caller could start any number of handlers by hanging up.
 */
export function onResponseEnd(res: ServerResponse, listener: () => void): void {
  res.once("finish", listener);
  res.once("close", () => {
    if (res.headersSent) listener();
    // Without a connection, this is the only event that `res.end()` still emits.
    else res.once("prefinish", listener);
  });
}

/** Both frameworks take a falsy error for success, and would let the request pass uncounted. */
export function asError(thrown: unknown): Error {
  return (thrown || new Error("a rate limit rule has failed without an error")) as Error;
}
