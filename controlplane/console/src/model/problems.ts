// The states of nodes and certificates, and the views that explain a problem.

import type { NodeStatus, Problem } from "../api/types";
import { viewUrl } from "../router";
import type { Cluster } from "./cluster";

const CERTIFICATE_WARNING_MS = 14 * 86_400_000;

/** `expiresAtMs` is 0 for a certificate that cannot be used. */
export function certificateTone(expiresAtMs: number): "good" | "warn" | "bad" {
  const left = expiresAtMs - Date.now();
  if (left <= 0) return "bad";
  return left < CERTIFICATE_WARNING_MS ? "warn" : "good";
}

/** One sign alone is not enough: an older release sends no statistics, and without a leader all others are silent. */
export function isDown(node: NodeStatus, { stats }: Cluster): boolean {
  return node.silent !== undefined && !stats.nodes[node.name];
}

/** The view with the details of a problem, if there is one. */
export function detailsOf({ kind, subject }: Problem): string | undefined {
  const [noun, name] = subject.split(" ");
  if (kind === "http_errors") {
    return viewUrl("tap", { protocol: "http", status: "error", route: noun === "Route" ? name : undefined, service: noun === "Service" ? name : undefined });
  }
  if (kind === "auth_unavailable") return viewUrl("tap", { protocol: "http", status: "4xx" });
  if (noun === "Job") return viewUrl(`jobs/${name}`);
  if (noun === "Service") return viewUrl("services", { q: name });
  if (noun === "Backend") return viewUrl("routes", { q: name });
  if (noun === "Certificate") return viewUrl("routes");
  if (kind === "cache_full" || kind === "memory_high") return viewUrl("keys", { view: "largest" });
  if (kind === "cache_unavailable" || kind === "replication") return viewUrl("cache");
  return kind.startsWith("config_") ? viewUrl("configuration/history") : undefined;
}
