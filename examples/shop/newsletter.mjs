// Enqueues one task of the job `mail` for each recipient.
// Usage: node newsletter.mjs SUBJECT ADDRESS...
// `npm run generate` writes the types of the client, api.d.ts, from the OpenAPI document.

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import createClient from "openapi-fetch";

const MAX_ATTEMPTS = 7;
const MAX_TASKS_PER_REQUEST = 1000;

const state = process.env.SHOP_STATE ?? `${import.meta.dirname}/.state`;
/** @type {{url: string, token: string}} */
const api = JSON.parse(readFileSync(`${state}/tasks-api.json`, "utf8"));
/** @type {import("openapi-fetch").Client<import("./api.js").paths>} */
const client = createClient({ baseUrl: api.url, headers: { Authorization: `Bearer ${api.token}` } });

/**
 * Retries while Corelane is unavailable. That is safe, because a repeated ID starts nothing.
 * @param {import("./api.js").components["schemas"]["NewTask"][]} tasks
 */
async function enqueue(tasks) {
  const send = () => client.POST("/api/v1/jobs", { body: { enqueue: { job: "mail", tasks } } });

  for (let attempt = 1; attempt < MAX_ATTEMPTS; attempt++) {
    const result = await send().catch(() => undefined);
    if (result && result.response.status !== 503) return result;
    await sleep(250 * 2 ** attempt);
  }
  return send();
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
  const result = await enqueue(tasks.splice(0, MAX_TASKS_PER_REQUEST));
  if (!result.data) throw new Error(`${result.response.status}: ${result.error?.message}`);
  console.log(JSON.stringify(result.data));
}
