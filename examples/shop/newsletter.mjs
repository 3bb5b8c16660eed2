// Enqueues one task of the job `mail` for each recipient.
// Usage: node newsletter.mjs SUBJECT ADDRESS...

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const MAX_ATTEMPTS = 7;
const MAX_TASKS_PER_REQUEST = 1000;

const state = process.env.SHOP_STATE ?? `${import.meta.dirname}/.state`;
/** @type {{url: string, token: string}} */
const api = JSON.parse(readFileSync(`${state}/tasks-api.json`, "utf8"));

/**
 * Retries while Corelane is unavailable. That is safe, because a repeated ID starts nothing.
 * @param {{id: string, body: string}[]} tasks
 */
async function enqueue(tasks) {
  const request = {
    method: "POST",
    headers: { Authorization: `Bearer ${api.token}` },
    body: JSON.stringify({ enqueue: { job: "mail", tasks } }),
  };

  for (let attempt = 1; attempt < MAX_ATTEMPTS; attempt++) {
    const response = await fetch(api.url, request).catch(() => undefined);
    if (response && response.status !== 503) return response;
    await sleep(250 * 2 ** attempt);
  }
  return fetch(api.url, request);
}

const [subject, ...addresses] = process.argv.slice(2);
if (addresses.length === 0) {
  console.error("usage: node newsletter.mjs SUBJECT ADDRESS...");
  process.exit(2);
}

const tasks = addresses.map((to) => {
  const body = JSON.stringify({ to, subject });
  return { id: createHash("sha256").update(body).digest("hex"), body };
});
while (tasks.length > 0) {
  const response = await enqueue(tasks.splice(0, MAX_TASKS_PER_REQUEST));
  if (!response.ok) throw new Error(`${response.status}: ${await response.text()}`);
  console.log(await response.text());
}
