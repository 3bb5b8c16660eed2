// The state of the cluster that all views share, and its recent history for the charts.

import { type ApiError, request, token } from "../api/client";
import { POLL_INTERVAL_MS, repeat } from "../api/poll";
import type { ClusterStats, Status, User } from "../api/types";
import { Store } from "../store";
import { type Rates, ratesOf } from "./rates";

export const HISTORY_MS = 5 * 60_000;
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
  history: { atMs: number; rates?: Rates }[];
}

export const cluster = new Store<{ data?: Cluster; error?: ApiError }>({});

/** The names of the cache's primaries; undefined if the cache is not replicated. */
export function primariesOf(status: Status): string[] | undefined {
  if (!status.nodes.some((node) => node.cache)) return undefined;
  return status.nodes.filter((node) => node.cache?.role === "primary").map((node) => node.name);
}

let samples: { atMs: number; stats: ClusterStats }[] = [];

function record(status: Status, stats: ClusterStats, user: User): Cluster {
  const atMs = Date.now();
  samples = samples.filter((sample) => atMs - sample.atMs <= RATE_WINDOW_MS);
  const rates = ratesOf(samples.map((sample) => sample.stats), stats);
  samples.push({ atMs, stats });
  const history = (cluster.value.data?.history ?? []).filter((point) => atMs - point.atMs <= HISTORY_MS);
  return { status, stats, user, updatedAtMs: atMs, history: [...history, { atMs, rates }] };
}

function poll(): () => void {
  const options = { timeoutMs: TIMEOUT_MS };
  return repeat(async (isActive) => {
    try {
      const responses = await Promise.all([
        request<Status>("status", options),
        request<ClusterStats>("stats", options),
        request<User>("user", options),
      ]);
      const isFirst = !cluster.value.data;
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
