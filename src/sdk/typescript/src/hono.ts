import type { Context, Env, MiddlewareHandler } from "hono";
import {
  createEvaluator,
  type Limiter,
  type MiddlewareOptions,
  type Rejection,
  type Rule,
} from "./middleware.js";
import type { AtomicDecision } from "./types.js";

export type { Limiter, Rejection, Rule };

declare module "hono" {
  interface ContextVariableMap {
    rateLimit: AtomicDecision | undefined;
  }
}

export interface RateLimitOptions<E extends Env = Env> extends MiddlewareOptions {
  /** Builds the response to a rejected request. The context's status is already set. */
  onRejected?(rejection: Rejection, c: Context<E>): Response | Promise<Response>;
}

/**
 * Returns Hono middleware that counts a request against all rules, or none if any denies it.
 * The decision is available as `c.get("rateLimit")`.
 *
 * @throws {TypeError} If a rule or an option is unknown or invalid.
 */
export function rateLimit<E extends Env = Env>(
  limiter: Limiter,
  rules: Rule<Context<E>> | readonly Rule<Context<E>>[],
  options: RateLimitOptions<E> = {},
): MiddlewareHandler<E> {
  const evaluate = createEvaluator(limiter, rules, options);
  const { onRejected } = options;
  return async (c, next) => {
    const { headers, decision, rejection } = await evaluate(c);
    c.set("rateLimit", decision);
    if (rejection) {
      c.status(rejection.status);
      c.res = onRejected ? await onRejected(rejection, c) : c.text(rejection.message);
    } else {
      await next();
    }
    // Adding a header copies the response, which not every runtime can do for a WebSocket's.
    if (c.res.status === 101) return;
    // Headers that are set earlier are lost if the handler returns a `Response` of its own.
    for (const [name, value] of Object.entries(headers)) c.header(name, value, { append: true });
  };
}
