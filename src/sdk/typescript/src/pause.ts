// Turns what a provider sends with a 429 into the duration of a pause.

const DEFAULT_PAUSE_MS = 1000;
/** No node grants more. */
const MAX_PAUSE_MS = 366 * 24 * 3600 * 1000;

const SECONDS = /^\d+(\.\d+)?$/;
/** The first unit that matches is taken, so `min` and `ms` precede `m`. */
const UNIT_MS = {
  d: 86_400_000,
  h: 3_600_000,
  min: 60_000,
  ms: 1,
  m: 60_000,
  s: 1000,
  us: 1e-3,
  µs: 1e-3,
  ns: 1e-6,
};
const TERM = new RegExp(`(\\d+(?:\\.\\d+)?) *(${Object.keys(UNIT_MS).join("|")}) *`, "g");
const DURATION = new RegExp(`^(${TERM.source})+$`);
// `Date.parse` alone would find a date in almost anything, such as "in 5".
const HTTP_DATE = /^[A-Za-z]+, \d\d?[ -][A-Za-z]{3}[ -]\d+ \d\d:\d\d:\d\d (GMT|UTC|[+-]\d{4})$/;
/** An obsolete format, which names no time zone and means UTC. */
const ASCTIME_DATE = /^[A-Za-z]{3} [A-Za-z]{3} [ \d]\d \d\d:\d\d:\d\d \d{4}$/;

/** Converts milliseconds, or the value of a `Retry-After` header, to whole milliseconds. */
export function pauseMs(
  duration: number | string | null | undefined,
  onUnreadable: (value: string) => void,
): number {
  const text = `${duration ?? ""}`.trim();
  if (text === "") return DEFAULT_PAUSE_MS;
  const ms = typeof duration === "number" ? duration : parseRetryAfter(text);
  if (Number.isNaN(ms)) {
    onUnreadable(text);
    return DEFAULT_PAUSE_MS;
  }
  return Math.ceil(Math.max(0, Math.min(ms, MAX_PAUSE_MS)));
}

/** See RFC 9110, section 10.2.3. Some providers also send fractions, or units as in `6m0s`. */
function parseRetryAfter(value: string): number {
  if (SECONDS.test(value)) return Number(value) * 1000;
  if (DURATION.test(value)) return sumOfTerms(value);
  if (HTTP_DATE.test(value)) return Date.parse(value) - Date.now();
  if (ASCTIME_DATE.test(value)) return Date.parse(`${value} GMT`) - Date.now();
  return Number.NaN;
}

function sumOfTerms(duration: string): number {
  let ms = 0;
  for (const [, number, unit] of duration.matchAll(TERM)) {
    ms += Number(number) * UNIT_MS[unit as keyof typeof UNIT_MS];
  }
  return ms;
}
