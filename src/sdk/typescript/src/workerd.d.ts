// The runtime's complete types conflict with those of Node.
declare module "cloudflare:workers" {
  export const env: Record<string, string | undefined>;
  export function waitUntil(task: Promise<unknown>): void;
}
