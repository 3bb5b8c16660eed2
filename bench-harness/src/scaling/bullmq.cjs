// Adds and processes jobs on four queues without hash tags, and prints how many were completed, in
// how many seconds, and the CPU seconds of this process.
// Usage: node bullmq.cjs PORT MILLISECONDS
const { Queue, Worker } = require("bullmq");

const QUEUES = 4;
const PRODUCERS = 32;
const CONCURRENCY = 16;
/** Producers pause at this number of unfinished jobs, so that the run ends on time. */
const MAX_BACKLOG = 1000;

/** @type {(milliseconds: number) => Promise<void>} */
const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/** @type {(port: number, duration: number) => Promise<never>} */
async function main(port, duration) {
  const connection = { host: "127.0.0.1", port };
  let added = 0;
  let completed = 0;
  const queues = Array.from({ length: QUEUES }, (_, n) => new Queue(`queue${n}`, { connection }));
  const workers = queues.map(
    (queue) => new Worker(queue.name, async () => 1, { connection, concurrency: CONCURRENCY }),
  );
  for (const worker of workers) {
    worker.on("completed", () => completed++).on("error", fail);
  }
  await Promise.all(workers.map((worker) => worker.waitUntilReady()));
  const start = performance.now();
  const cpuAtStart = process.cpuUsage();
  const unfinished = () => added - completed;
  const producers = Array.from({ length: PRODUCERS }, async (_, n) => {
    while (performance.now() - start < duration) {
      if (unfinished() >= MAX_BACKLOG) {
        await sleep(1);
      } else {
        await queues[n % QUEUES].add("job", { number: added++ }, { removeOnComplete: true });
      }
    }
  });
  await Promise.all(producers);
  while (unfinished() > 0) {
    await sleep(1);
  }
  const cpu = process.cpuUsage(cpuAtStart);
  console.log(`${completed} ${(performance.now() - start) / 1e3} ${(cpu.user + cpu.system) / 1e6}`);
  process.exit(0);
}

/** @type {(error: unknown) => never} */
function fail(error) {
  console.error(String(error));
  process.exit(1);
}

const duration = Number(process.argv[3]);
setTimeout(fail, duration + 60_000, "the jobs did not complete");
main(Number(process.argv[2]), duration).catch(fail);
