import type { Context, Env, MiddlewareHandler } from "hono";
import type { Client } from "./client.js";
import { evaluate, type Rejection, type Rule } from "./middleware.js";
import type { AtomicDecision } from "./types.js";

export type { Rejection, Rule };

declare module "hono" {
  interface ContextVariableMap {
    rateLimit: AtomicDecision | undefined;
  }
}

export interface RateLimitOptions<E extends Env = Env> {
  /** Builds the response to a rejected request. The context's status is already set. */
  onRejected?(rejection: Rejection, c: Context<E>): Response | Promise<Response>;
}

/**
 * Returns Hono middleware that counts a request against all rules, or none if any denies it.
 * The decision is available as `c.get("rateLimit")`.
 */
export function rateLimit<E extends Env = Env>(
  client: Client,
  rules: Rule<Context<E>> | readonly Rule<Context<E>>[],
  { onRejected }: RateLimitOptions<E> = {},
): MiddlewareHandler<E> {
  return async (c, next) => {
    const { headers, decision, rejection } = await evaluate(client, rules, c);
    c.set("rateLimit", decision);
    if (rejection) {
      c.status(rejection.status);
      c.res = onRejected ? await onRejected(rejection, c) : c.text(rejection.message);
    } else {
      await next();
    }
    // Headers that are set earlier are lost if the handler returns a `Response` of its own.
    for (const [name, value] of Object.entries(headers)) c.header(name, value, { append: true });
  };
}
