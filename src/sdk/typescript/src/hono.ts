/**
 * Middleware for Hono 4.7 and newer. Start with {@link rateLimit}.
 *
 * @module distributed-rate-limiter/hono
 */

import type { Context, Env, MiddlewareHandler, Next } from "hono";
import { type Admitted, findAdmitted } from "./admitted.js";
import { hasResponse } from "./errors.js";
import { isBlocked } from "./headers.js";
import { copyResponse, Exchange } from "./hono-exchange.js";
import {
  type Computed,
  createEvaluator,
  type Denial,
  type Limiter,
  type MiddlewareOptions,
  type Rejection,
  type Rule,
} from "./middleware.js";
import {
  addHeaders,
  forbidCaching,
  PERMIT_HEADERS,
  type ResponseHeaders,
} from "./response-headers.js";
import type { AtomicDecision } from "./types.js";

export type { Computed, Denial, Limiter, MiddlewareOptions, Rejection, Rule };

declare module "hono" {
  interface ContextVariableMap {
    rateLimit: AtomicDecision | undefined;
  }
}

/** The options of {@link rateLimit}. */
export interface RateLimitOptions<E extends Env = Env> extends MiddlewareOptions {
  /**
   * A hook that is called for each rejected request. Return a `Response` to replace the default
   * response, or return nothing to keep it. The context's status is already set.
   */
  onRejected?(rejection: Rejection, c: Context<E>): unknown;
}

/**
 * Returns middleware that checks each request against one or more rules. If any rule denies the
 * request, none of them counts it. Your handler can read the
 * {@link distributed-rate-limiter!AtomicDecision | decision} with `c.get("rateLimit")`.
 *
 * The middleware responds by itself with 429, 400 or 503, as {@link Rejection.status} describes. It
 * passes any other error, such as an unknown policy, to your error handler.
 *
 * Under a concurrency limit, a request holds its permit until the response has been sent. If the
 * caller hangs up, the request keeps its permit until your handler has returned. A cancelled stream
 * gives its permit back at once, so stop its work in `stream.onAbort`.
 *
 * @throws A `TypeError` if a rule or an option is unknown or invalid.
 */
export function rateLimit<E extends Env = Env>(
  limiter: Limiter,
  rules: Rule<Context<E>> | readonly Rule<Context<E>>[],
  options: RateLimitOptions<E> = {},
): MiddlewareHandler<E> {
  const evaluate = createEvaluator(limiter, rules, options, isForwardedAddress);
  const { onRejected } = options;
  return async (c, next) => {
    const exchange = new Exchange(c);
    const verdict = await evaluate(c, () => exchange.isOpen()).catch((error) => {
      forbidCaching(headersOf(c));
      throw error;
    });
    const { headers, decision, rejection, release } = verdict;
    c.set("rateLimit", decision);
    try {
      if (rejection) {
        c.status(rejection.status);
        const response = await onRejected?.(rejection, c);
        c.res = isResponse(response) ? response : c.text(rejection.message);
      } else if (release) {
        await exchange.run(() => runHandler(c, next), release);
      } else {
        await runHandler(c, next);
      }
    } finally {
      // A later middleware may have found the caller blocked, and so unable to use our permits.
      if (!rejection && c.get("rateLimit")?.decisions.some(isBlocked)) {
        for (const name of PERMIT_HEADERS) delete headers[name];
      }
      // Headers that are set earlier are lost if the handler returns a `Response` of its own.
      // Not every runtime can copy a WebSocket's response.
      const hasHeaders = rejection || Object.keys(headers).length > 0;
      if (hasHeaders && c.res.status !== 101) addHeaders(headersOf(c), headers, !!rejection);
      if (hasResponse(c.error)) forbidCaching(headersOf(c));
    }
  };
}

/**
 * Returns the object with which a handler can refund its request or keep its permits. It returns
 * nothing if no middleware has allowed the request.
 */
export function admitted(c: Context): Admitted | undefined {
  return findAdmitted(c);
}

/** Hono has no setting for proxies, so applications take the address from this header. */
function isForwardedAddress(key: string, c: Context): boolean {
  const entries = c.req.header("x-forwarded-for")?.split(",") ?? [];
  return entries.some((entry) => entry.trim() === key);
}

async function runHandler(c: Context, next: Next): Promise<void> {
  await next();
  // An application's `onError` usually takes every error that it does not know for a bug.
  if (hasResponse(c.error) && c.res.status === 500) c.res = c.error.getResponse();
}

/** `instanceof` is not enough, because Hono's adapter for Node replaces the global `Response`. */
function isResponse(value: unknown): value is Response {
  return Object.prototype.toString.call(value) === "[object Response]";
}

function headersOf(c: Context): ResponseHeaders {
  // The headers of a response can be immutable.
  if (c.finalized) copyResponse(c, c.res.body);
  const { headers } = c.res;
  return {
    names() {
      const names: string[] = [];
      headers.forEach((_value, name) => void names.push(name));
      return names;
    },
    get: (name) => headers.get(name),
    set: (name, value) => headers.set(name, value),
    append: (name, value) => headers.append(name, value),
    delete: (name) => headers.delete(name),
  };
}
