// Logs in to the shop with Chromium, chats, and uploads a photo.
// Usage: node browser.mjs ORIGIN

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import playwright from "../../controlplane/console/node_modules/playwright-core/index.js";

const TIMEOUT_MS = 90_000;
const MAX_ATTEMPTS = 3;
// Chromium aborts its connections when the machine's addresses change, as they do in other tests.
const LOCAL_ABORT = /ERR_NETWORK_CHANGED|ERR_CERT_VERIFIER_CHANGED|ERR_CERT_DATABASE_CHANGED/;

/** @param {import("../../controlplane/console/node_modules/playwright-core/index.js").Page} page */
async function visit(page) {
  await page.goto(`${process.argv[2]}/login`);
  await page.getByLabel("Username").fill("ann");
  await page.getByLabel("Password").fill("corelane");
  await page.getByRole("button", { name: "Log in" }).click();
  await page.getByText("Hello, ann.").waitFor();
  assert.equal(await page.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol"), "h2");

  await page.getByLabel("Chat").fill("<b>hello</b>");
  await page.getByLabel("Chat").press("Enter");
  await page.getByText("<b>hello</b>").waitFor();

  const photo = Buffer.alloc(1_500_000, "a photo");
  await page.getByLabel("Photo").setInputFiles({ name: "photo.jpg", mimeType: "image/jpeg", buffer: photo });
  await page.getByRole("button", { name: "Upload" }).click();
  await page.getByText(createHash("sha256").update(photo).digest("hex")).waitFor();
}

const directories = (process.env.PATH ?? "").split(delimiter);
const browser = await playwright.chromium.launch({
  executablePath: directories.map((directory) => join(directory, "chromium")).find(existsSync),
  args: ["--disable-gpu", "--disable-quic", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
  timeout: TIMEOUT_MS,
});

try {
  for (let attempt = 1; ; attempt++) {
    const page = await browser.newPage({ ignoreHTTPSErrors: true });
    page.setDefaultTimeout(TIMEOUT_MS);
    const aborted = new Promise((resolve) => {
      page.on("requestfailed", (request) => LOCAL_ABORT.test(request.failure()?.errorText ?? "") && resolve(true));
      page.on("console", (message) => LOCAL_ABORT.test(message.text()) && resolve(true));
    });
    const visited = visit(page).catch((error) => {
      if (!LOCAL_ABORT.test(String(error))) throw error;
      return true;
    });

    if (!(await Promise.race([visited, aborted]))) break;
    assert.ok(attempt < MAX_ATTEMPTS, "the machine's network keeps changing");
    await page.close();
  }
} finally {
  await browser.close();
}
