// ioredis reads from a replica, and leaves a paused primary because of +switch-master alone: it has no
// timeout. Arguments: SENTINEL_PORT:DIRECT_PORT:PID of each node.
const assert = require("node:assert");
const Redis = require("ioredis");

const nodes = process.argv.slice(2).map((node) => node.split(":").map(Number));
const sentinels = nodes.map(([port]) => ({ host: "127.0.0.1", port }));
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// On a busy machine a failover can happen at any time, and can take longer than a read waits.
async function served(command) {
  for (;;) {
    try {
      return await command();
    } catch (error) {
      if (!/CLUSTERDOWN|READONLY|TRYAGAIN|Connection is closed/.test(error.message)) throw error;
      await sleep(50);
    }
  }
}

function connect(options) {
  const reconnectOnError = (error) => error.message.includes("READONLY");
  const common = { sentinels, name: "mymaster", maxRetriesPerRequest: null, sentinelCommandTimeout: 500 };
  const client = new Redis({ ...common, reconnectOnError, ...options }).on("error", () => {});
  // An event that arrives during a reconnection ends the client.
  return client.on("end", () => client.connect().catch(() => {}));
}

async function main() {
  const [primary, replica] = [connect({ failoverDetector: true }), connect({ role: "slave" })];
  await served(() => primary.set("kept", "yes"));
  assert.strictEqual(await served(() => replica.get("kept")), "yes");

  // The detector subscribes in the background.
  const isSubscribed = ({ client }) => client.condition?.subscriber;
  while (!primary.connector.failoverDetector?.sentinels.every(isSubscribed)) await sleep(20);
  await served(() => primary.set("kept", "yes"));
  const [, paused, pid] = nodes.find(([, port]) => port === primary.stream.remotePort);
  process.kill(pid, "SIGSTOP");
  try {
    // The signal does not stop all threads at once, so the old primary may still reply.
    do {
      assert.strictEqual(await served(() => primary.set("kept", "yes", "GET")), "yes");
    } while (primary.stream.remotePort === paused);
  } finally {
    process.kill(pid, "SIGCONT");
  }
  console.log("ok");
  process.exit(0);
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
