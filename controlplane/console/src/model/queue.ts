// The recent backlog and rates of a queue, from the counters that its page polls.

import type { TaskCounts, TaskPage } from "../api/types";
import { HISTORY_MS } from "./cluster";

/** Rates are averaged over this time. */
const RATE_WINDOW_MS = 10_000;
/** A longer time between two samples is a gap, as while the tab was hidden. */
const MAX_SAMPLE_DISTANCE_MS = 15_000;

export interface QueueValues extends TaskCounts {
  /** Attempts a second; null until there are two comparable samples. */
  successRate: number | null;
  failureRate: number | null;
}

export interface QueueSample {
  atMs: number;
  attempts?: Required<TaskPage>["attempts"];
  rates?: QueueValues;
}

/** Returns the history with a sample of `page`, and without the points that have become too old. */
export function withSample(history: QueueSample[], page: TaskPage, atMs: number): QueueSample[] {
  const kept = history.filter((sample) => atMs - sample.atMs < HISTORY_MS);
  const latest = kept.at(-1);
  if (latest && atMs - latest.atMs > MAX_SAMPLE_DISTANCE_MS) kept.push({ atMs: latest.atMs + 1 });

  const attempts = page.attempts ?? { succeeded: 0, failed: 0 };
  const base = kept.find((sample) => sample.attempts && atMs - sample.atMs <= RATE_WINDOW_MS);
  const rateOf = (result: keyof typeof attempts): number | null => {
    // The counters start over with a new scheduler.
    if (!base?.attempts || base.atMs >= atMs || attempts[result] < base.attempts[result]) return null;
    return ((attempts[result] - base.attempts[result]) * 1_000) / (atMs - base.atMs);
  };

  return [...kept, { atMs, attempts, rates: { ...page.counts, successRate: rateOf("succeeded"), failureRate: rateOf("failed") } }];
}
