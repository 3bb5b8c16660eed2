// The state of the cluster that all views share, and its recent history for the charts.

import { type ApiError, request, token } from "../api/client";
import { POLL_INTERVAL_MS, repeat } from "../api/poll";
import type { ClusterStats, Status, User } from "../api/types";
import { Store } from "../store";
import { type Rates, ratesOf } from "./rates";

export const HISTORY_MS = 60 * 60_000;
/** The spacing of the points that the nodes record. */
const RECORDED_INTERVAL_MS = 10_000;
/** Rates are averaged over this time, since a p99 of two seconds is mostly noise. */
const RATE_WINDOW_MS = 10_000;
/** The first rates need two samples. */
const SECOND_SAMPLE_DELAY_MS = 400;
/** A node that takes longer counts as unreachable. It waits up to 4 s for frozen peers. */
const TIMEOUT_MS = 10_000;

export interface Cluster {
  status: Status;
  stats: ClusterStats;
  user: User;
  updatedAtMs: number;
  /** The oldest first. A point without rates is a gap. */
  history: { atMs: number; rates?: Rates; partial?: boolean }[];
}

export const cluster = new Store<{ data?: Cluster; error?: ApiError }>({});

/** The names of the cache's primaries; undefined if the cache is not replicated. */
export function primariesOf(status: Status): string[] | undefined {
  if (!status.nodes.some((node) => node.cache)) return undefined;
  return status.nodes.filter((node) => node.cache?.role === "primary").map((node) => node.name);
}

let samples: { atMs: number; stats: ClusterStats }[] = [];

/** The last hour as the nodes have recorded it, with gaps where none was running. */
async function recordedHistory(): Promise<Cluster["history"]> {
  const { points } = await request<{ points: (Omit<Rates, "shardLoad"> & { atMs: number; partial?: boolean })[] }>("stats/history", { timeoutMs: TIMEOUT_MS });
  return points.flatMap(({ atMs, partial, ...rates }, index) => {
    const point = { atMs, partial, rates: { ...rates, shardLoad: {} } };
    const hasGap = atMs - (points[index - 1]?.atMs ?? atMs) > RECORDED_INTERVAL_MS;
    return hasGap ? [{ atMs: atMs - RECORDED_INTERVAL_MS }, point] : [point];
  });
}

function record(status: Status, stats: ClusterStats, user: User, earlier: Cluster["history"]): Cluster {
  const atMs = Date.now();
  samples = samples.filter((sample) => atMs - sample.atMs <= RATE_WINDOW_MS);
  const rates = ratesOf(samples.map((sample) => sample.stats), stats);
  samples.push({ atMs, stats });
  const history = earlier.filter((point) => point.atMs < atMs && atMs - point.atMs <= HISTORY_MS);
  return { status, stats, user, updatedAtMs: atMs, history: rates ? [...history, { atMs, rates }] : history };
}

function poll(): () => void {
  const options = { timeoutMs: TIMEOUT_MS };
  return repeat(async (isActive) => {
    try {
      const { data } = cluster.value;
      // A hidden tab does not poll, so the nodes fill the gap.
      const isFirst = !data || Date.now() - data.updatedAtMs > RATE_WINDOW_MS;
      const responses = await Promise.all([
        request<Status>("status?problems=true", options),
        request<ClusterStats>("stats", options),
        request<User>("user", options),
        isFirst ? recordedHistory() : data.history,
      ]);
      if (isActive()) cluster.value = { data: record(...responses) };
      return isFirst ? SECOND_SAMPLE_DELAY_MS : POLL_INTERVAL_MS;
    } catch (thrown) {
      const error = thrown as ApiError;
      const isDenied = error.status === 401 || error.status === 403;
      if (isActive()) cluster.value = { data: isDenied ? undefined : cluster.value.data, error };
      return POLL_INTERVAL_MS;
    }
  });
}

export function watchCluster() {
  let stop = poll();
  token.subscribe(() => {
    stop();
    stop = poll();
  });
}
