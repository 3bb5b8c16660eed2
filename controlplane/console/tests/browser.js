// Uses the console of a demo in Chromium, and kills the demo at the end.
// Usage: node browser.js PID_OF_THE_DEMO OUTPUT_OF_THE_DEMO
// tests/black_box/node/demo.rs runs it. It waits only for states that last.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { connect } from "node:net";
import { eventually, launchBrowser, parseDemo, TIMEOUT_MS } from "./support.js";

const MARKUP = "<img/src=x/onerror=alert(1)>";
const SECRET = "correct-horse-battery";
/** How long to wait for the effect of a click before clicking again. An election can reject an action. */
const ACTION = { timeout: 15_000 };

const demo = parseDemo(process.argv[3]);

// The backend of the test's jobs, and a page of another origin.
let flakyStatus = 500;
const server = createServer((request, response) => {
  if (request.url === "/endless") response.write(`10%\r\u001B[K100%\r\n${MARKUP}\n`);
  else if (request.url === "/flaky") response.writeHead(flakyStatus).end();
  else response.setHeader("Content-Type", "text/html").end(`<form method=post action="${demo.origin}/api/v1/jobs"><button>Send</button></form>`);
}).listen(0, "127.0.0.1");
await once(server, "listening");
const serverOrigin = `http://127.0.0.1:${server.address().port}`;

const browser = await launchBrowser();
const context = await browser.newContext();
context.setDefaultTimeout(TIMEOUT_MS);
const page = await context.newPage();
const faults = [];
page.on("pageerror", (error) => faults.push(error.stack));
page.on("console", (message) => /Content Security Policy|Trusted/.test(message.text()) && faults.push(message.text()));
page.on("request", (request) => new URL(request.url()).pathname.match(/^\/($|ui\/|api\/v1\/)/) || faults.push(request.url()));

const card = (name) => page.getByRole("region", { name });
const button = (name, scope = page) => scope.getByRole("button", { name, exact: true }).first();
const open = (path) => page.goto(`${demo.origin}/ui/${path}`);
const see = (scope, text, options) => scope.getByText(text).first().waitFor(options);
const seeRow = (name, text) => card(name).getByRole("row").filter({ hasText: text }).first().waitFor();

/** Clicks until `result` is visible. */
function clickFor(target, result) {
  return eventually(async () => {
    if (!(await result.first().isVisible())) await target.click(ACTION);
    await result.first().waitFor(ACTION);
    return true;
  });
}

/** Has the cache log a command as slow, until the view shows `text`. */
function showSlowCommand(text) {
  const threshold = (micros) => `CONFIG SET slowlog-log-slower-than ${micros}\r\n`;
  return eventually(async () => {
    const [host, port] = demo.nodes[0].resp.split(":");
    const socket = connect(port, host).resume();
    socket.setTimeout(ACTION.timeout, () => socket.destroy());
    socket.write(`${threshold(0)}GETDEL ${MARKUP}\r\n${threshold(-1)}QUIT\r\n`);
    await once(socket, "close");
    return card("Slow commands").getByText(text).first().isVisible();
  });
}

async function signIn() {
  await button("Sign in").click();
  await page.getByLabel("Token").fill("wrong");
  await page.keyboard.press("Enter");
  await see(page, "does not know this token");
  await page.getByLabel("Token").fill(demo.token);
  await page.keyboard.press("Enter");
  await see(page, "admin token (admin)");
}

async function showsAllViews() {
  await page.goto(demo.origin);
  assert.equal(page.url(), `${demo.origin}/ui/`);
  await seeRow("Nodes", "leader");
  await see(card("Requests"), /HTTP [1-9][\d.]*\/s/);
  await see(card("HTTP latency"), /p99 \d/);
  await page.keyboard.press("2");
  await seeRow("Routing table", /storefront.*2 of 2 ready.*Closed/);
  await seeRow("Certificates", /Node 1.*Valid/);
  await page.keyboard.press("3");
  await seeRow("Calls", /checkout\s*payments\s*[\d.]+\/s/);
  await card("Service graph").getByRole("link", { name: "storefront: 2 of 2 ready" }).waitFor();
  await page.keyboard.press("4");
  await seeRow("Nodes", /replica.*In sync/);
  await showSlowCommand("GETDEL");
  assert.ok(!(await card("Slow commands").innerText()).includes(MARKUP), "arguments need a token");
  await page.keyboard.press("5");
  await see(card("Guarantee of per-api-key"), "at most");
  await see(card("Most rejected keys"), "need a token");
  await page.keyboard.press("6");
  await seeRow("Scheduled jobs", "sync-rates");
  await page.getByRole("searchbox").fill("summ");
  await see(card("Scheduled jobs"), /^1 job$/);
  await page.getByRole("link", { name: "send-summary" }).click();
  await card("Graph").getByRole("link", { name: /^export-orders: (?!No run)/ }).waitFor();
}

/** A real stall depends on the machine's speed, so this one is added to the status. */
async function showsStalls() {
  const longest = { shard: 0, durationMs: 25, phase: "redis", culprit: "SORT" };
  const json = { ...(await demo.call("status?problems=true")), stalls: { 2: [{ cause: "cpu", count: 3, longest }] } };
  await page.route((url) => url.pathname === "/api/v1/status", (route) => route.fulfill({ json }));
  await open("");
  await seeRow("Stalls", /Node 2\s*cpu\s*3\s*25 ms\s*0\s*redis\s*SORT/);
  await page.unrouteAll({ behavior: "wait" });
}

async function rendersUserDataAsText() {
  const matches = [{ headers: [{ name: "x-name", value: MARKUP }] }];
  await demo.apply(
    { apiVersion: "v1", kind: "Secret", metadata: { name: "database", annotations: { note: MARKUP } }, stringData: { password: SECRET } },
    { apiVersion: "v1", kind: "Service", metadata: { name: "nobody" }, spec: { ports: [{ port: 80 }] } },
    { apiVersion: "gateway.networking.k8s.io/v1", kind: "HTTPRoute", metadata: { name: "markup" }, spec: { rules: [{ matches, backendRefs: [{ name: "nobody", port: 80 }] }] } },
  );
  await open("");
  await see(card("Problems"), "Backend nobody:80");
  assert.doesNotMatch(await card("Problems").innerText(), /Backend inventory/, "no route of the nodes uses it");
  await open("routes");
  await seeRow("Routing table", MARKUP);
  for (const path of ["configuration?kind=Secret", "configuration/history"]) {
    await open(path);
    await see(page, MARKUP);
    await see(page, "password:");
    assert.doesNotMatch(await page.content(), new RegExp(SECRET));
  }
  await open("limits");
  await eventually(async () => {
    const call = () => fetch(`http://${demo.nodes[0].http}/api`, { headers: { "X-Api-Key": MARKUP } }).then((response) => response.text());
    await Promise.all(Array.from({ length: 30 }, call));
    return card("Most rejected keys").getByText(MARKUP).isVisible();
  });
  await open("cache");
  await showSlowCommand(`GETDEL ${MARKUP}`);
}

async function rollsBack() {
  const { revisions } = await demo.call("revisions");
  const before = revisions.find(({ changes }) => changes.some(({ kind }) => kind === "Secret")).revision - 1;
  await eventually(async () => {
    const body = JSON.stringify({ revision: before, expectedRevision: before });
    const response = await fetch(`${demo.origin}/api/v1/rollback`, { method: "POST", body, headers: { Authorization: `Bearer ${demo.token}` } });
    return response.status === 409 && (await response.text()).includes("since the preview");
  });
  await eventually(async () => {
    await open(`configuration/history?revision=${before}`);
    if ((await demo.call("documents/search?kind=Secret")).total === 0) return true;
    await button(`Roll back to revision ${before}`).click(ACTION);
    await see(page.getByRole("dialog"), "HTTPRoute markup", ACTION);
    await button("Roll back").click(ACTION);
    await see(page, "Rolled back", ACTION);
    return false;
  });
}

async function controlsJobs() {
  const job = (name) => ({
    apiVersion: "corelane.dev/v1",
    kind: "ScheduledJob",
    metadata: { name, namespace: "team" },
    spec: { schedule: "@every 1000h", timeout: "1h", concurrencyPolicy: "Forbid", http: { url: `${serverOrigin}/${name}` } },
  });
  await demo.apply(job("endless"), job("flaky"));
  await open("jobs/team/endless");
  await clickFor(button("Pause"), button("Resume"));
  await clickFor(button("Resume"), button("Pause"));
  await clickFor(button("Run now"), button("Cancel"));
  await card("Runs").getByRole("row").filter({ hasText: "Running" }).getByRole("link").first().click();
  await see(page.getByRole("log"), MARKUP);
  assert.match(await page.getByRole("log").innerText(), /^100%$/m, "a progress line shows its last state");
  await clickFor(button("Cancel"), card("Runs").getByText("Cancelled"));
  await open("jobs/team/flaky");
  await clickFor(button("Run now"), button("Retry"));
  flakyStatus = 200;
  await clickFor(button("Retry"), card("Runs").getByText("Succeeded"));

  flakyStatus = 500;
  await demo.call("jobs", { enqueue: { job: "team/flaky", tasks: [{ id: "order-7", body: MARKUP }] } });
  await demo.call("jobs/team%2Fflaky/tasks", { id: "order/8", body: "unwanted" });
  await seeRow("Queue", MARKUP);
  await card("Backlog").locator("canvas").waitFor();

  const search = card("Queue").getByRole("searchbox");
  await search.fill("order/8");
  await card("Queue").getByRole("row").filter({ hasText: MARKUP }).waitFor({ state: "detached" });
  const unwanted = card("Queue").getByRole("row").filter({ hasText: /Failed.*unwanted/ });
  await unwanted.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await card("Queue").getByText("No such task").waitFor();
  await search.fill("");

  flakyStatus = 200;
  const retried = card("Runs").getByRole("row").filter({ hasText: /order-7\s*Succeeded/ });
  const confirm = page.getByRole("dialog").getByRole("button", { name: "Retry" });
  await eventually(async () => {
    if (await retried.first().isVisible()) return true;
    await clickFor(button("Retry all"), confirm);
    await confirm.click(ACTION);
    await retried.first().waitFor(ACTION);
    return true;
  });
}

async function rejectsOtherOrigins() {
  const other = await context.newPage();
  await other.goto(serverOrigin);
  const [response] = await Promise.all([other.waitForResponse(`${demo.origin}/api/v1/jobs`), other.getByText("Send").click()]);
  assert.equal(response.status(), 403);
  await other.goto(`${demo.origin}/ui/`);
  const inject = () => void (document.body.innerHTML = "<b>markup</b>");
  await assert.rejects(other.evaluate(inject), /TrustedHTML/);
  await other.close();
}

async function followsAFailover() {
  const primary = await eventually(async () => {
    const { nodes } = await demo.call("status");
    return nodes.find(({ cache }) => cache?.role === "primary" && cache.copies === demo.nodes.length);
  });
  const survivor = demo.nodes.find((node) => node.name !== primary.name);
  await page.goto(`http://${survivor.admin}/ui/cache`);
  await seeRow("Nodes", "primary");
  process.kill(demo.nodes.find((node) => node.name === primary.name).pid, "SIGKILL");
  await eventually(async () => {
    const row = card("Nodes").getByRole("row").filter({ hasText: /primary\s*Serving/ }).first();
    const epoch = await row.getByRole("cell").nth(5).innerText();
    return Number(epoch) > primary.cache.epoch;
  });
}

async function reportsAnUnreachableNode() {
  const banner = page.getByRole("alert").filter({ hasText: "is unreachable" });
  await context.setOffline(true);
  await banner.waitFor();
  await context.setOffline(false);
  await banner.waitFor({ state: "detached" });
  process.kill(Number(process.argv[2]), "SIGKILL");
  await banner.waitFor();
  await seeRow("Nodes", "Node 1");
}

const STEPS = [showsAllViews, showsStalls, signIn, rendersUserDataAsText, rollsBack, controlsJobs, rejectsOtherOrigins, followsAFailover, reportsAnUnreachableNode];
try {
  for (const step of STEPS) {
    await step();
    assert.deepEqual(faults, []);
    console.log(`passed: ${step.name}`);
  }
} catch (error) {
  console.error(faults, await page.locator("body").innerText());
  throw error;
} finally {
  await browser.close();
  server.closeAllConnections();
  server.close();
}
