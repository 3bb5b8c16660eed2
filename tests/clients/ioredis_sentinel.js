// ioredis finds the primary through Sentinel, also after it is killed. Arguments: PORT:PID of each node.
const assert = require("node:assert");
const Redis = require("ioredis");

const nodes = new Map(process.argv.slice(2).map((node) => node.split(":").map(Number)));

// A node answers CLUSTERDOWN if a failover takes longer than 5 s, as it may on a busy machine.
async function served(command) {
  for (;;) {
    try {
      return await command();
    } catch (error) {
      if (!error.message.includes("CLUSTERDOWN")) throw error;
    }
  }
}

async function main() {
  const sentinels = [...nodes.keys()].map((port) => ({ host: "127.0.0.1", port }));
  const redis = new Redis({ sentinels, name: "default", maxRetriesPerRequest: null });
  redis.on("error", () => {}); // it reconnects by itself
  const primary = () => served(() => redis.call("SENTINEL", "get-master-addr-by-name", "default"));
  await served(() => redis.set("kept", "yes"));
  const [, port] = await primary();
  process.kill(nodes.get(Number(port)), "SIGKILL");
  let current = port;
  while (current === port) {
    [, current] = await primary();
  }
  assert.strictEqual(await served(() => redis.get("kept")), "yes");
  redis.disconnect();
  console.log("ok");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
