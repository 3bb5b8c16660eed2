// Finds everything that needs an operator's attention.

import type { InstanceList, Job, NodeStatus } from "../api/types";
import { millis, nodeLabel, plural, relativeTime, shortName } from "../format";
import { viewUrl } from "../router";
import type { Cluster } from "./cluster";
import { hasFailed, lastRun } from "./runs";

const CERTIFICATE_WARNING_MS = 14 * 86_400_000;

export interface Problem {
  tone: "bad" | "warn";
  subject: string;
  text: string;
  link?: string;
}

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

function* nodeProblems(node: NodeStatus, cluster: Cluster): Generator<Problem> {
  const subject = nodeLabel(node.name);
  if (isDown(node, cluster)) yield { tone: "bad", subject, text: cluster.status.stale ? "does not respond" : `does not respond (${node.silent})` };
  else if (!cluster.stats.nodes[node.name]) yield { tone: "warn", subject, text: "sends no statistics" };
  else if (node.silent && !cluster.status.stale) yield { tone: "warn", subject, text: node.silent };
  if (node.refused) {
    const [revision, reason] = node.refused;
    yield { tone: "bad", subject, text: `has rejected revision ${revision}: ${reason}` };
  }
  for (const text of node.failures ?? []) yield { tone: "bad", subject, text };
  for (const text of node.faults ?? []) yield { tone: "warn", subject, text };
  if (node.clockOffsetMs) {
    yield { tone: "warn", subject, text: `its clock is off by ${millis(Math.abs(node.clockOffsetMs))}` };
  }
  const { cache } = node;
  const link = viewUrl("cache");
  if (cache?.primary === null) yield { tone: "bad", subject, text: "its Redis clients have no primary", link };
  if (cache?.role === "replica" && !cache.inSync) yield { tone: "warn", subject, text: "its replica is not in sync", link };
  for (const text of cache?.problems ?? []) yield { tone: "warn", subject, text, link };
}

function* proxyProblems({ stats }: Cluster): Generator<Problem> {
  for (const node of Object.values(stats.nodes)) {
    for (const { name, ready, endpoints, circuitOpen } of node?.unhealthyBackends ?? []) {
      const backend = { subject: `Backend ${shortName(name)}`, link: viewUrl("routes", { q: name }) };
      if (circuitOpen) yield { ...backend, tone: "bad", text: "its circuit breaker is open" };
      else if (ready === 0) yield { ...backend, tone: "bad", text: "has no ready endpoint" };
      else yield { ...backend, tone: "warn", text: `${ready} of ${endpoints} endpoints are ready` };
    }
    for (const [name, expiry] of Object.entries(node?.certificates ?? {})) {
      const tone = certificateTone(expiry * 1_000);
      const verb = tone === "bad" ? "expired" : "expires";
      const text = expiry === 0 ? "cannot be used" : `${verb} ${relativeTime(expiry * 1_000)}`;
      if (tone !== "good") yield { tone, subject: `Certificate ${name}`, text, link: viewUrl("routes") };
    }
  }
}

function* instanceProblems(instances: InstanceList["items"]): Generator<Problem> {
  const down = new Map<string, number>();
  for (const { service, ready } of instances) if (!ready) down.set(service, (down.get(service) ?? 0) + 1);
  for (const [service, number] of down) {
    const link = viewUrl("services", { q: service });
    yield { tone: "warn", subject: `Service ${service}`, text: `${plural(number, "instance")} down`, link };
  }
}

function* jobProblems(jobs: Job[]): Generator<Problem> {
  for (const job of jobs) {
    const [name, last] = [job.name, lastRun(job)];
    if (!last || !hasFailed(last)) continue;
    const text = `its last run has failed: ${last.detail || last.state}`;
    yield { tone: "warn", subject: `Job ${name}`, text, link: viewUrl(`jobs/${name}`) };
  }
}

/** The most severe first. A problem that several nodes report is listed once. */
export function problemsOf(cluster: Cluster, instances: InstanceList["items"], jobs: Job[]): Problem[] {
  const { stale, scheduler, nodes } = cluster.status;
  const problems: Problem[] = [];
  if (stale) problems.push({ tone: "bad", subject: "Cluster", text: stale });
  if (scheduler?.node === null) problems.push({ tone: "bad", subject: "Scheduler", text: "has no leader, so no job starts" });
  for (const node of nodes) problems.push(...nodeProblems(node, cluster));
  problems.push(...proxyProblems(cluster), ...instanceProblems(instances), ...jobProblems(jobs));
  const distinct = new Map(problems.map((problem) => [`${problem.subject}\n${problem.text}`, problem]));
  return [...distinct.values()].toSorted((one, other) => one.tone.localeCompare(other.tone));
}
