// Enqueues and reads a task with the types that openapi-typescript has generated as `api.d.ts`.
// Usage: node generated_client.mjs URL TOKEN

import createClient from "openapi-fetch";
import type { paths } from "./api.js";

const [baseUrl, token] = process.argv.slice(2);
const client = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${token}` } });

const tasks = [{ id: "from-typescript", delay: "1h" }];
const created = await client.POST("/api/v1/jobs", { body: { enqueue: { job: "mail", tasks } } });
if (!created.data) throw new Error(created.error.message);

const page = await client.GET("/api/v1/jobs/runs", { params: { query: { run: created.data.runs[0] } } });
if (!page.data) throw new Error(page.error.message);
console.log(page.data.runs[0].task, page.data.runs[0].state);
