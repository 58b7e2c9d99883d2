// Node cannot cancel a lookup, and by default runs only two at a time. If each attempt had its own,
// those of one silent name would hold up all other names, and keep the process alive long after.

import dns from "node:dns";
import type { LookupFunction } from "node:net";
import { backgroundTimer } from "./timers.js";

type Answer = Parameters<Parameters<LookupFunction>[2]>;

const underWay = new Map<string, Promise<Answer>>();
/** The names whose last lookup has failed. */
const failing = new Set<string>();

/** Like `dns.lookup`, but joins the lookup that is under way for the name, if there is one. */
export const sharedLookup: LookupFunction = (host, options, callback) => {
  const key = JSON.stringify([host, options]);
  let lookup = underWay.get(key);
  if (!lookup) {
    lookup = new Promise((resolve) => dns.lookup(host, options, (...answer) => resolve(answer)));
    underWay.set(key, lookup);
    void lookup.then(([error]) => {
      underWay.delete(key);
      if (error) failing.add(host);
      else failing.delete(host);
    });
  }
  void lookup.then((answer) => callback(...answer));
};

/**
 * The lookup of a probe, which repeats one that has failed only after the others have ended. Probes
 * of several silent names would otherwise overlap for ever, and the process could never exit.
 */
export const backgroundLookup: LookupFunction = (host, options, callback) => {
  const start = () => sharedLookup(host, options, callback);
  if (!failing.has(host)) return start();
  void Promise.all(underWay.values()).then(() => backgroundTimer(performance.now(), start));
};

const MAX_LEFT_ADDRESSES = 16;

/**
 * Sends an address to the back of the line when a connection to it fails or ends in an outage. A
 * node that is frozen, or cut off from its peers, still accepts connections.
 */
export class AddressOrder {
  /** The latest is last. */
  #left: string[] = [];
  readonly #lastFound = new Map<string, dns.LookupAddress[]>();

  /** Whether the last lookup found several nodes. One may have an address in each family. */
  hasSeveral(host: string): boolean {
    const found = this.#lastFound.get(host) ?? [];
    return found.some((a) => found.some((b) => a.family === b.family && a.address !== b.address));
  }

  leave(address: string | undefined): void {
    if (!address) return;
    const others = this.#left.filter((each) => each !== address);
    this.#left = [...others, address].slice(-MAX_LEFT_ADDRESSES);
  }

  sorting(lookup: LookupFunction): LookupFunction {
    const rank = ({ address }: dns.LookupAddress) => this.#left.indexOf(address);
    return (host, options, callback) =>
      lookup(host, options, (error, found, family) => {
        if (Array.isArray(found)) this.#lastFound.set(host, found);
        const sorted = Array.isArray(found) ? found.toSorted((a, b) => rank(a) - rank(b)) : found;
        callback(error, sorted, family);
      });
  }
}
