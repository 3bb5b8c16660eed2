// ioredis finds the primary through Sentinel, also after it is killed. Arguments: PORT:PID of each node.
const assert = require("node:assert");
const Redis = require("ioredis");

const nodes = new Map(process.argv.slice(2).map((node) => node.split(":").map(Number)));

async function main() {
  const sentinels = [...nodes.keys()].map((port) => ({ host: "127.0.0.1", port }));
  const redis = new Redis({ sentinels, name: "default", maxRetriesPerRequest: null });
  redis.on("error", () => {}); // it reconnects by itself
  await redis.set("kept", "yes");
  const [, port] = await redis.call("SENTINEL", "get-master-addr-by-name", "default");
  process.kill(nodes.get(Number(port)), "SIGKILL");
  let current = port;
  while (current === port) {
    [, current] = await redis.call("SENTINEL", "get-master-addr-by-name", "default");
  }
  assert.strictEqual(await redis.get("kept"), "yes");
  redis.disconnect();
  console.log("ok");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
