import type { Client } from "./client.js";

/**
 * Tells apart the limiters of one client whose stores have no `prefix`, which would otherwise share
 * their counts if they had the same window.
 *
 * A store learns nothing that names its limiter. But every process of an application creates its
 * limiters in the same order, so their position does. That holds only at start-up: a limiter that is
 * created later may be created again for each request, and must not get fresh counts each time.
 */
export class UnnamedLimiters {
  static readonly #byClient = new WeakMap<Client, UnnamedLimiters>();
  readonly #countByKind = new Map<string, number>();
  #hasStarted = false;

  static of(client: Client): UnnamedLimiters {
    const limiters = UnnamedLimiters.#byClient.get(client) ?? new UnnamedLimiters();
    UnnamedLimiters.#byClient.set(client, limiters);
    return limiters;
  }

  /** Returns the mark of a new limiter's counts: "" for the first of a kind, then "-2". */
  nextMark(kind: string): string {
    if (this.#hasStarted) return "";
    const position = (this.#countByKind.get(kind) ?? 0) + 1;
    this.#countByKind.set(kind, position);
    return position === 1 ? "" : `-${position}`;
  }

  /** Is called for each request. */
  endStartUp(): void {
    this.#hasStarted = true;
  }
}
