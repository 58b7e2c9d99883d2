// Runs every option of each host library on its Redis store and on ours, and compares the responses.
// `UPDATE_MANUAL=1` rewrites the manual's tables from the cases.

import { after } from "node:test";
import { describeHost } from "./hosts/compare.js";
import { expressRateLimit, expressSlowDown } from "./hosts/express.js";
import { fastifyRateLimit } from "./hosts/fastify.js";
import { startServers } from "./hosts/servers.js";
import { describeStores } from "./hosts/stores.js";

const servers = await startServers();
after(() => servers.stop());

describeHost(expressRateLimit, servers);
describeHost(expressSlowDown, servers);
describeHost(fastifyRateLimit, servers);
describeStores(servers);
