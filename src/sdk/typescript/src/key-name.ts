// How a request about one key names that key.

import type { Check, KeyRef, OverrideLayer } from "./types.js";

const HASH = /^hash:[0-9a-f]{32}-[0-9a-f]{8}$/;

/** The query parameters that name a key. A request with a body has `literal` there instead. */
interface KeyName {
  key?: string;
  key_hash?: string;
  literal?: true;
}

export function nameKey(key: KeyRef, literal: boolean | undefined): KeyName {
  if (typeof key !== "object") return literal ? { key, literal } : { key };
  if ("keyHash" in key) return { key_hash: key.keyHash };
  // A node lists a text that looks like a hash by its own hash, so this is no guess.
  return HASH.test(key.key) ? { key_hash: key.key } : { key: key.key, literal: true };
}

/** Puts the key in the query, because URL parsers remove `.` and `..` from paths. */
export function keyPath(
  policy: string,
  name: KeyName,
  limit?: Check["limit"],
  suffix = "",
): string {
  return `/v1/keys/${encodeURIComponent(policy)}${suffix}?${encodeQuery({ ...name, limit })}`;
}

export function overridePath(policy: string, name: KeyName, layer?: OverrideLayer): string {
  return `/v1/overrides/${encodeURIComponent(policy)}?${encodeQuery({ ...name, layer })}`;
}

function encodeQuery(parameters: Record<string, unknown>): URLSearchParams {
  const query = new URLSearchParams();
  for (const [name, values = []] of Object.entries(parameters)) {
    for (const value of [values].flat()) query.append(name, String(value));
  }
  return query;
}
