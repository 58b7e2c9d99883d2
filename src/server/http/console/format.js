// Formats numbers for display. A value that is unknown (`null`) becomes a dash.

const NONE = "–";

const formatter = (options) => new Intl.NumberFormat("en", options).format;
const whole = formatter({ maximumFractionDigits: 0 });
const twoDigits = formatter({ maximumSignificantDigits: 2 });
const threeDigits = formatter({ maximumSignificantDigits: 3 });
const orNone = (format) => (value) => (value === null || value === undefined ? NONE : format(value));

export const count = orNone(whole);

/** A count, with a mark if it is only an estimate. */
export const estimate = (value, isEstimate) => (isEstimate ? `about ${whole(value)}` : whole(value));

export const compact = formatter({ notation: "compact", maximumSignificantDigits: 3 });

export const plural = (number, noun, nouns = `${noun}s`) =>
  `${whole(number)} ${number === 1 ? noun : nouns}`;

/** Joins words, as in `a, b and c`. */
export const list = (words) => new Intl.ListFormat("en-GB").format(words);

/** Only a rate of exactly zero is shown as 0. */
export const rate = orNone((value) => (value >= 10 ? whole(value) : twoDigits(value)));

/** Never rounds to 0 % or to 100 %. */
export function percent(share) {
  if (share > 0 && share < 0.001) return "< 0.1 %";
  if (share > 0.999 && share < 1) return "> 99.9 %";
  return `${Number((share * 100).toFixed(1))} %`;
}

export const latency = orNone((us) => {
  if (us < 1000) return `${threeDigits(us)} µs`;
  return us < 1e6 ? `${threeDigits(us / 1000)} ms` : `${threeDigits(us / 1e6)} s`;
});

export const bytes = orNone((value) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.max(0, units.findLastIndex((_, index) => value >= 1024 ** index));
  return `${threeDigits(value / 1024 ** power)} ${units[power]}`;
});

/** @type {[unit: string, ms: number][]} */
const TIME_UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["min", 60_000],
  ["s", 1000],
];

/** The two largest units, such as `2 h 5 min`. */
export const duration = orNone((ms) => {
  const first = TIME_UNITS.findIndex(([, size]) => ms >= size);
  if (first < 0) return `${whole(ms)} ms`;
  const parts = [];
  let rest = ms;
  for (const [unit, size] of TIME_UNITS.slice(first, first + 2)) {
    if (rest >= size) parts.push(`${whole(Math.floor(rest / size))} ${unit}`);
    rest %= size;
  }
  return parts.join(" ");
});

/** The local time of day, such as `14:05:09`. */
export const time = (ms) => new Date(ms).toLocaleTimeString("en-GB");

/** The local date and time, such as `3 Mar 2026, 14:05:09`. */
export const dateTime = (ms) => new Date(ms).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** @type {Intl.DateTimeFormatOptions} */
const MINUTE_FIELDS = { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" };
const localMinute = new Intl.DateTimeFormat("en-GB", MINUTE_FIELDS).format;
const localSecond = new Intl.DateTimeFormat("en-GB", { ...MINUTE_FIELDS, second: "2-digit" }).format;
const utcMinute = new Intl.DateTimeFormat("en-GB", { ...MINUTE_FIELDS, timeZone: "UTC" }).format;

/** The local minute with its offset, such as `3 Mar, 14:05 UTC+5:30`. */
export const minute = (ms) => `${localMinute(ms)} UTC${utcOffset(ms)}`;

/** Like `minute`, with the second. */
export const second = (ms) => `${localSecond(ms)} UTC${utcOffset(ms)}`;

/** Such as `3 Mar, 08:35 UTC`. */
export const minuteInUtc = (ms) => `${utcMinute(ms)} UTC`;

/** Such as `+1` or `-3:30`, and empty for UTC itself. It depends on the time, because clocks change. */
function utcOffset(ms) {
  const minutesAhead = -new Date(ms).getTimezoneOffset();
  if (minutesAhead === 0) return "";
  const sign = minutesAhead > 0 ? "+" : "-";
  const hours = Math.floor(Math.abs(minutesAhead) / 60);
  const minutes = Math.abs(minutesAhead) % 60;
  return minutes > 0 ? `${sign}${hours}:${minutes}` : `${sign}${hours}`;
}

/**
 * Rounds up to a second like `Retry-After`, so that whoever waits this long has waited long enough.
 * @param {number} ms
 */
export const wait = (ms) => duration(Math.ceil(ms / 1000) * 1000);
