// ioredis and node-redis as Sentinel clients that write and read. The argument selects the library and its settings.

const assert = require("node:assert/strict");
const Redis = require("ioredis");
const { createSentinel } = require("redis");
const journal = require("./journal");

const name = "mymaster";
const sentinels = journal.url.split(";").map((url) => ({ host: "127.0.0.1", port: Number(url.split(":")[2]) }));

function ioredis(options) {
  return new Redis({ name, sentinels, sentinelCommandTimeout: 2000, ...options }).on("error", console.error);
}

// node-redis gets events only from the sentinel that has named its master, so it has to notice the silence itself.
async function nodeRedis(options) {
  const sentinelClientOptions = { pingInterval: 1000, socket: { socketTimeout: 5000 } };
  const client = createSentinel({ name, sentinelRootNodes: sentinels, sentinelClientOptions, ...options });
  await client.on("error", console.error).connect();
  return client;
}

// Each function returns the client for writes, and a client for reads if that is another.
const CLIENTS = {
  ioredis: async () => [ioredis({ socketTimeout: 10000 })],
  "ioredis-events": async () => [ioredis({ failoverDetector: true })],
  "ioredis-replica": async () => ["master", "slave"].map((role) => ioredis({ role, failoverDetector: true })),
  "node-redis": async () => [await nodeRedis({})],
  "node-redis-replica": async () => [await nodeRedis({ replicaPoolSize: 1 })],
};

async function main(key) {
  const [writer, reader = writer] = await CLIENTS[key]();
  await journal.repeat(async (number) => {
    await writer.set(key, `${number}`);
    assert.equal(await reader.get(key), `${number}`);
  });
}

main(process.argv[2]);
