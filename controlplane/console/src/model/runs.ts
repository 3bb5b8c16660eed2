// The states of job runs.

import type { Run } from "../api/types";
import type { Tone } from "../components/basics";

export const isActive = (run: Run) => run.ended === null;
export const hasFailed = (run: Run) => ["Failed", "TimedOut", "Unknown"].includes(run.state);
export const canRetry = (run: Run) => hasFailed(run) || ["Cancelled", "UpstreamFailed"].includes(run.state);

export function runTone(run: Run): Tone {
  if (hasFailed(run)) return "bad";
  if (run.state === "Succeeded") return "good";
  if (run.state === "Running") return "info";
  return run.state === "UpstreamFailed" ? "warn" : "neutral";
}

/** The state of a run or a job, as in `Timed out`. */
export function stateLabel({ state }: { state: string }): string {
  return state.replaceAll(/\B[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`);
}

/** The run that stands for all items of a step: an active one, or else a failed one. */
export function representative(runs: Run[]): Run | undefined {
  return runs.find(isActive) ?? runs.find(hasFailed) ?? runs[0];
}

/** The duration of the latest attempt so far. */
export function runDurationMs(run: Run): number | undefined {
  const started = run.latestStarted ?? run.started;
  if (!started || run.state === "Waiting") return undefined;
  return Math.max(0, (run.ended ? Date.parse(run.ended) : Date.now()) - Date.parse(started));
}
