// Lets the test helper tell every client that a node has discarded its counts. The number is global
// because a test and its application may have loaded separate copies of this package.

const RESETS = Symbol.for("distributed-rate-limiter.resets");
const shared = globalThis as { [RESETS]?: number };

export function resetCount(): number {
  return shared[RESETS] ?? 0;
}

export function announceReset(): void {
  shared[RESETS] = resetCount() + 1;
}
