/**
 * A hook for Fastify 5 and newer. Start with {@link rateLimit}.
 *
 * @module distributed-rate-limiter/fastify
 */

import { STATUS_CODES } from "node:http";
import type { FastifyReply, FastifyRequest } from "fastify";
import { type Admitted, findAdmitted } from "./admitted.js";
import {
  type Computed,
  createEvaluator,
  type Denial,
  type Limiter,
  type MiddlewareOptions,
  type Rejection,
  type Rule,
} from "./middleware.js";
import { applyVerdict, asError, headersOfReply, onResponseEnd } from "./node-response.js";
import { forbidCaching } from "./response-headers.js";

export type { Computed, Denial, Limiter, MiddlewareOptions, Rejection, Rule };

/** The options of {@link rateLimit}. */
export interface RateLimitOptions extends MiddlewareOptions {
  /**
   * Is called for each rejected request. It returns the parts of the default response that it wants
   * to replace, or nothing.
   */
  onRejected?(
    rejection: Rejection,
    request: FastifyRequest,
    // biome-ignore lint/suspicious/noConfusingVoidType: a hook that only logs returns void
  ): Answer | void | Promise<Answer | void>;
}

/** What `onRejected` changes in the response to a rejected request. */
export interface Answer {
  /** The status. The default is {@link Rejection.status}. */
  status?: number;
  /** Further headers, such as `Content-Type`. */
  headers?: Record<string, string>;
  /** The payload for `reply.send`. The default is JSON, in the form of Fastify's own errors. */
  body?: unknown;
}

/** A hook for `onRequest`, or for `preHandler` if the rules need the body or the user. */
export type Hook = (
  request: FastifyRequest,
  reply: FastifyReply,
  done: (error?: Error) => void,
) => void;

/**
 * Returns a hook that checks each request against one or more rules. If any rule denies the request,
 * none of them counts it. Your handler can read the decision with {@link admitted}.
 *
 * The hook responds by itself with 429, 400 or 503, as {@link Rejection.status} describes. It passes
 * any other error, such as an unknown policy, to your error handler.
 *
 * Under a concurrency limit, a request holds its permit until the response has been sent. If the
 * caller hangs up after the response has begun, the permit returns at once. If the caller hangs up
 * before that, the permit returns when the response ends, or else expires within a minute. A WebSocket
 * holds its permit until it closes.
 *
 * @throws A `TypeError` if a rule or an option is unknown or invalid.
 */
export function rateLimit(
  limiter: Limiter,
  rules: Rule<FastifyRequest> | readonly Rule<FastifyRequest>[],
  options: RateLimitOptions = {},
): Hook {
  const evaluate = createEvaluator(limiter, rules, options, (key, request) => key === request.ip);
  const { onRejected } = options;
  // `reply.callNotFound()` runs the hooks of `preHandler` again.
  const allowed = new WeakSet<object>();

  async function mayProceed(request: FastifyRequest, reply: FastifyReply): Promise<boolean> {
    if (allowed.has(request.raw)) return true;
    const { socket } = request.raw;
    const isOpen = () => !reply.raw.closed && !socket?.destroyed;
    const verdict = await evaluate(request, isOpen);
    const { rejection, release } = verdict;
    // A handler that started now would get no event that tells it to stop.
    if (release && !isOpen()) return release().then(() => false);
    if (release) onResponseEnd(reply.raw, release);
    if (release && isHandshake(request)) socket.once("close", release);
    if (!rejection) {
      allowed.add(request.raw);
      applyVerdict(headersOfReply(reply), verdict);
      return true;
    }

    const answer = (await onRejected?.(rejection, request)) ?? {};
    const { status = rejection.status, headers = {}, body } = answer;
    applyVerdict(headersOfReply(reply.code(status).headers(headers)), verdict);
    const { message } = rejection;
    reply.send(body ?? { statusCode: status, error: STATUS_CODES[status], message });
    return false;
  }

  // After an async hook, Fastify runs the handler unless the response has been written in full.
  return (request, reply, done) => {
    const fail = (error: unknown) => {
      if (!reply.raw.headersSent) forbidCaching(headersOfReply(reply));
      done(asError(error));
    };
    mayProceed(request, reply).then((isAllowed) => isAllowed && done(), fail);
  };
}

/**
 * Returns the object with which a handler can refund its request or keep its permits. It returns
 * nothing if no middleware has allowed the request.
 */
export function admitted(request: FastifyRequest): Admitted | undefined {
  return findAdmitted(request);
}

/**
 * Whether Node has handed the connection over, as for a WebSocket, so that the response never ends.
 * The `Upgrade` header does not say that: any caller could send it, and then free a permit by hanging up.
 */
function isHandshake(request: FastifyRequest): boolean {
  return "upgrade" in request.raw && request.raw.upgrade === true;
}
