import { DEFAULT_MAX_HOLD_MS } from "./reservation.js";
import { backgroundTimer } from "./timers.js";
import type { Admission, AtomicDecision } from "./types.js";

/**
 * A request that the middleware has allowed. If it has passed several, `decision` and `refund` cover
 * the innermost one, and `keep` covers all.
 */
export interface Admitted {
  /** The decisions on the request's rules. It is absent if no rule applied. */
  readonly decision: AtomicDecision | undefined;
  /**
   * Gives back the request's cost under all of its rules, and its concurrency permits.
   *
   * Call this before the response has ended, or while you `keep` the request. Only the first call
   * has an effect, and the headers still show the count from before it. If the refund fails, the
   * client logs a warning, and the promise does not reject.
   *
   * @throws A `TypeError` if the middleware does not have the option `refundable`.
   */
  refund(): Promise<void>;
  /**
   * Holds the request's concurrency permits for work that outlasts its response. Call this before
   * the response has ended.
   *
   * @returns A function that you call when the work is over. If you never do, the permits are
   *   released after an hour.
   */
  keep(): () => Promise<void>;
}

const byRequest = new WeakMap<object, Admitted>();

export function findAdmitted(request: object): Admitted | undefined {
  return byRequest.get(request);
}

/** Releases a request's permits once its response has ended and no work keeps them. */
export class Holders {
  readonly #keepers = new Set<object>();
  #hasResponseEnded = false;
  #admission: Admission | undefined;

  get isKept(): boolean {
    return this.#keepers.size > 0;
  }

  /** Lets the handler of `request` find its {@link Admitted}. An exempt request has no admission. */
  admit(request: object, isRefundable: boolean, decision?: AtomicDecision, admission?: Admission) {
    const outer = byRequest.get(request);
    this.#admission = admission;
    byRequest.set(request, {
      decision,
      refund() {
        if (isRefundable) return admission?.refund?.() ?? Promise.resolve();
        throw new TypeError("the request cannot be refunded; give rateLimit { refundable: true }");
      },
      keep: () => this.#keep(outer?.keep()),
    });
  }

  async endResponse(): Promise<void> {
    // The application's own listeners for the response's end may still refund the request.
    await Promise.resolve();
    this.#hasResponseEnded = true;
    await this.#releaseIfUnused();
  }

  #keep(releaseOuter?: () => Promise<void>): () => Promise<void> {
    const release = async () => {
      clearTimeout(timer);
      this.#keepers.delete(release);
      await Promise.all([this.#releaseIfUnused(), releaseOuter?.()]);
    };
    const timer = backgroundTimer(performance.now() + DEFAULT_MAX_HOLD_MS, release);
    this.#keepers.add(release);
    return release;
  }

  async #releaseIfUnused(): Promise<void> {
    if (this.#hasResponseEnded && !this.isKept) await this.#admission?.release?.();
  }
}
