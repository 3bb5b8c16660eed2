// ioredis and node-redis against a sharded cache.
//
// Usage: sharded.js PORT...
//
// For each line of input, both clients check what they wrote before, and write again. Errors are
// retried as an application would, because a failover may be under way.
"use strict";

const assert = require("node:assert");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Cluster } = require("ioredis");
const { createCluster } = require("redis");

const KEYS = 30;
const ports = process.argv.slice(2).map(Number);

async function patiently(call) {
  const deadline = Date.now() + 60_000;
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(100);
    }
  }
}

async function main() {
  const ioredis = new Cluster(ports.map((port) => ({ host: "127.0.0.1", port })));
  ioredis.on("error", () => {});
  const nodeRedis = await patiently(async () => {
    const client = createCluster({ rootNodes: ports.map((port) => ({ url: `redis://127.0.0.1:${port}` })) });
    client.on("error", () => {});
    await client.connect();
    return client;
  });
  let round = 0;
  for await (const _ of readline.createInterface({ input: process.stdin })) {
    for (const [name, client] of Object.entries({ ioredis, nodeRedis })) {
      const keys = Array.from({ length: KEYS }, (_, n) => `${name}:${n}`);
      await Promise.all(
        keys.map(async (key) => {
          assert.strictEqual(await patiently(() => client.get(key)), round ? String(round - 1) : null, key);
          await patiently(() => client.set(key, String(round)));
        }),
      );
    }
    round += 1;
    console.log("ok");
  }
}

setTimeout(() => process.exit(2), 600_000);
main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
