/** A process is busiest as it starts, and a short-lived client would gain nothing from measuring. */
export const FIRST_MEASUREMENT_DELAY_MS = 1000;
/** The fastest of these counts, which leaves out most queueing. */
const DISTANCE_SAMPLES = 5;
const SAMPLE_TIMEOUT_MS = 1000;
/**
 * An endpoint is near if its distance is at most the shortest times this factor, plus the margin.
 * Round trips take about 0.2 ms within a zone, and often 1 ms or more between zones.
 */
const NEAR_FACTOR = 1.5;
const NEAR_MARGIN_MS = 0.25;

/** Sends a GET for `path`, and returns whether the status was 200. Never rejects. */
type Sample<E> = (endpoint: E, path: string, timeoutMs: number) => Promise<boolean>;

/**
 * Returns the round-trip times of the endpoints that respond to health requests. The latency of
 * checks would mislead, since it depends on the key's owner and on the decision. This measures one
 * endpoint at a time, so that they do not delay each other's responses.
 */
export async function measureDistances<E>(
  endpoints: E[],
  sample: Sample<E>,
): Promise<Map<E, number>> {
  const distances = new Map<E, number>();
  for (const endpoint of endpoints) {
    const distance = await measureDistance(endpoint, sample);
    if (distance !== undefined) distances.set(endpoint, distance);
  }
  return distances;
}

/**
 * A node that is not ready gets no distance, since /healthz succeeds even if it cannot serve. Asking
 * also opens the connection.
 */
async function measureDistance<E>(endpoint: E, sample: Sample<E>): Promise<number | undefined> {
  if (!(await sample(endpoint, "/readyz", SAMPLE_TIMEOUT_MS))) return undefined;
  let shortestMs = Infinity;
  for (let i = 0; i < DISTANCE_SAMPLES; i++) {
    const sentAt = performance.now();
    if (!(await sample(endpoint, "/healthz", SAMPLE_TIMEOUT_MS))) return undefined;
    shortestMs = Math.min(shortestMs, performance.now() - sentAt);
  }
  return shortestMs;
}

/** Returns the near ones of `endpoints`, in order, or all of them if none has a distance. */
export function nearest<E>(endpoints: E[], distances: Map<E, number>): E[] {
  const distanceOf = (endpoint: E) => distances.get(endpoint) ?? Infinity;
  const limitMs = Math.min(...endpoints.map(distanceOf)) * NEAR_FACTOR + NEAR_MARGIN_MS;
  return endpoints.filter((endpoint) => distanceOf(endpoint) <= limitMs);
}
