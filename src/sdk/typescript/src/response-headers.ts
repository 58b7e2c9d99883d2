// How the middleware changes the headers of a response.

/** The headers of a response, whichever framework holds them. */
export interface ResponseHeaders {
  names(): string[];
  set(name: string, value: string): void;
  delete(name: string): void;
}

/** CDNs prefer their own headers, such as `CDN-Cache-Control` (RFC 9213), to `Cache-Control`. */
const CACHING_HEADER = /(cache-control|surrogate-control|expires)$/;

/** Keeps a cache from serving one caller's rejection to the next. */
export function forbidCaching(headers: ResponseHeaders): void {
  for (const name of headers.names()) if (CACHING_HEADER.test(name)) headers.delete(name);
  headers.set("Cache-Control", "no-store");
}
