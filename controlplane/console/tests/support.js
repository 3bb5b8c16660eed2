// Starts Chromium, and talks to a running `corelane demo` beside it.

import { existsSync, readFileSync } from "node:fs";
import { delimiter, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { chromium } from "playwright-core";

/** Only ends a test that hangs. */
export const TIMEOUT_MS = 90_000;

export function launchBrowser() {
  const executablePath = process.env.PATH.split(delimiter).map((directory) => join(directory, "chromium")).find(existsSync);
  if (!executablePath) throw new Error("chromium is not in PATH");
  const quiet = ["--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic", ...quiet], timeout: TIMEOUT_MS });
}

/** Repeats `attempt` until it returns a truthy value without throwing. */
export async function eventually(attempt) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    try {
      const value = await attempt();
      if (value) return value;
      throw new Error(`never true: ${attempt}`);
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await sleep(200);
  }
}

/** The demo, from the text that it has printed. */
export function parseDemo(output) {
  const rows = output.matchAll(/^ +(\d) +(\d+) +(\S+) +(\S+) +(\S+)$/gm);
  const nodes = [...rows].map(([, name, pid, resp, http, admin]) => ({ name, pid: Number(pid), resp, http, admin }));
  const token = readFileSync(/: cat '?([^'\n]+)/.exec(output)[1], "utf8").trim();
  const origin = `http://${nodes[0].admin}`;
  const call = (path, body) =>
    eventually(async () => {
      const post = body && { method: "POST", body: JSON.stringify(body) };
      const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json" };
      const response = await fetch(`${origin}/api/v1/${path}`, { ...post, headers });
      if (!response.ok) throw new Error(`${path}: ${await response.text()}`);
      return response.json();
    });
  const apply = (...documents) => {
    const text = documents.map((document) => JSON.stringify(document)).join("\n---\n");
    return call("apply", { files: [{ name: "test.yaml", text }] });
  };
  return { nodes, token, origin, call, apply };
}
