const UNITS = [
  [86_400_000, "d", 3_600_000, "h"],
  [3_600_000, "h", 60_000, "min"],
  [60_000, "min", 1000, "s"],
] as const;

/** Formats a duration as the nodes' messages do: `250 ms`, `12.5 s`, `3 d 17 h`. */
export function humanDuration(ms: number): string {
  for (const [major, majorUnit, minor, minorUnit] of UNITS) {
    if (ms >= major) {
      const first = `${Math.floor(ms / major)} ${majorUnit}`;
      const rest = Math.floor((ms % major) / minor);
      return rest > 0 ? `${first} ${rest} ${minorUnit}` : first;
    }
  }
  return ms < 1000 ? `${Math.round(ms)} ms` : `${Math.round(ms) / 1000} s`;
}
