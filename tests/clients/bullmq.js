// BullMQ with a retried job, a delayed job and queue events. Argument: port.
const assert = require("node:assert/strict");
const { Queue, QueueEvents, Worker } = require("bullmq");

const connection = { host: "127.0.0.1", port: Number(process.argv[2]) };

async function double(job) {
  if (job.name === "retried" && job.attemptsMade === 0) throw new Error("first attempt");
  return job.data.n * 2;
}

async function main() {
  const queue = new Queue("numbers", { connection });
  // Reading from the start of the stream means that no event is missed.
  const events = new QueueEvents("numbers", { connection, lastEventId: "0" });
  const results = [];
  const finished = new Promise((resolve) => {
    events.on("completed", ({ returnvalue }) => {
      if (results.push(returnvalue) === 3) resolve();
    });
  });
  const worker = new Worker("numbers", double, { connection });
  await queue.add("plain", { n: 1 });
  await queue.add("retried", { n: 2 }, { attempts: 2, backoff: 20 });
  await queue.add("delayed", { n: 3 }, { delay: 50 });
  await finished;
  assert.deepEqual(new Set(results), new Set([2, 4, 6]));
  assert.deepEqual(await queue.getJobCounts("completed", "failed"), { completed: 3, failed: 0 });
  await Promise.all([worker.close(), events.close(), queue.close()]);
  console.log("ok");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
