import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Client, type ClientOptions } from "distributed-rate-limiter";
import { Redis } from "ioredis";
import { PATIENT, REFUSING, startCluster } from "../support.js";

export const SILENT_LOGGER = { info() {}, warn() {}, error() {} };
/** The options of a client that reaches no node. */
export const OUTAGE = { endpoints: [REFUSING], tls: undefined, timeoutMs: 20 };

export type Servers = Awaited<ReturnType<typeof startServers>>;

/** Starts a Redis server, and a node whose clients have a client token and no admin token. */
export async function startServers() {
  const directory = await mkdtemp(join(tmpdir(), "redis-"));
  const path = join(directory, "socket");
  // Redis is one program, whose name selects what it does. This copy is in Debian's redis-tools,
  // which tools/test-sdks installs, and which starts no service.
  const server = spawn("redis-check-rdb", ["--port", "0", "--unixsocket", path, "--save", ""], {
    argv0: "redis-server",
    cwd: directory,
    stdio: "ignore",
  });
  process.on("exit", () => server.kill());
  await once(server, "spawn");
  const exited = once(server, "exit");
  const redis = new Redis({ path, maxRetriesPerRequest: null }).on("error", () => {});
  if ((await Promise.race([redis.ping(), exited])) !== "PONG") {
    throw new Error(`Redis exited with status ${server.exitCode}`);
  }
  const disconnectedRedis = new Redis({ path, lazyConnect: true });
  disconnectedRedis.disconnect();

  const cluster = await startCluster("--secure");
  const tls = { ca: await readFile(join(cluster.certs, "ca.pem"), "utf8") };
  const { endpoints, client_token: token, admin_token: adminToken } = cluster;
  const clients: Client[] = [];
  const connect = (options: Partial<ClientOptions> = {}) => {
    const client = new Client({
      endpoints,
      token,
      tls,
      logger: SILENT_LOGGER,
      ...PATIENT,
      ...options,
    });
    clients.push(client);
    return client;
  };

  const stop = async () => {
    await Promise.all(clients.map((client) => client.close()));
    redis.disconnect();
    server.kill();
    await Promise.all([exited, cluster.stop()]);
    await rm(directory, { recursive: true });
  };
  return { redis, disconnectedRedis, client: connect(), connect, adminToken, stop };
}
