// How the middleware changes the headers of a response.

/** The headers of a response, whichever framework holds them. */
export interface ResponseHeaders {
  names(): string[];
  get(name: string): unknown;
  set(name: string, value: string): void;
  append(name: string, value: string): void;
  delete(name: string): void;
}

/** CDNs prefer their own headers, such as `CDN-Cache-Control` (RFC 9213), to `Cache-Control`. */
const CACHING_HEADER = /(cache-control|surrogate-control|expires)$/;
const REMAINING = "X-RateLimit-Remaining";

/** The headers that show permits, which a blocked caller cannot use. */
export const PERMIT_HEADERS = ["RateLimit", REMAINING];

/**
 * Adds one middleware's headers to those of others. The IETF's headers are lists. The `X-RateLimit`
 * headers describe one limit: the one that has denied the request, or has the fewest permits left.
 */
export function addHeaders(
  response: ResponseHeaders,
  headers: Record<string, string>,
  isRejection: boolean,
): void {
  const shown = Number(response.get(REMAINING) ?? Infinity);
  const isTightest = isRejection || Number(headers[REMAINING]) < shown;
  for (const [name, value] of Object.entries(headers)) {
    if (name.startsWith("RateLimit")) response.append(name, value);
    else if (isTightest) response.set(name, value);
  }
  if (isRejection) forbidCaching(response);
}

/** Keeps a cache from serving one caller's rejection to the next. */
export function forbidCaching(response: ResponseHeaders): void {
  for (const name of response.names()) if (CACHING_HEADER.test(name)) response.delete(name);
  response.set("Cache-Control", "no-store");
}
