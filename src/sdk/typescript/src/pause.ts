// Turns what a provider sends with a 429 into the duration of a pause.

const DEFAULT_PAUSE_MS = 1000;
/** No node grants more. */
const MAX_PAUSE_MS = 366 * 24 * 3600 * 1000;

const SECONDS = /^\d+(\.\d+)?$/;
// `Date.parse` alone would find a date in almost anything, such as "in 5".
const HTTP_DATE = /^[A-Za-z]+, \d\d?[ -][A-Za-z]{3}[ -]\d+ \d\d:\d\d:\d\d (GMT|UTC|[+-]\d{4})$/;
/** An obsolete format, which names no time zone and means UTC. */
const ASCTIME_DATE = /^[A-Za-z]{3} [A-Za-z]{3} [ \d]\d \d\d:\d\d:\d\d \d{4}$/;

/** Converts milliseconds, or the value of a `Retry-After` header, to whole milliseconds. */
export function pauseMs(duration: number | string | null | undefined): number {
  const ms = typeof duration === "number" ? duration : parseRetryAfter(duration?.trim() ?? "");
  if (Number.isNaN(ms)) return DEFAULT_PAUSE_MS;
  return Math.ceil(Math.max(0, Math.min(ms, MAX_PAUSE_MS)));
}

/** See RFC 9110, section 10.2.3. Some providers also send fractions of a second. */
function parseRetryAfter(value: string): number {
  if (SECONDS.test(value)) return Number(value) * 1000;
  if (HTTP_DATE.test(value)) return Date.parse(value) - Date.now();
  if (ASCTIME_DATE.test(value)) return Date.parse(`${value} GMT`) - Date.now();
  return Number.NaN;
}
