// The states of job runs.

import type { Job, Run } from "../api/types";
import type { Tone } from "../components/basics";

const FAILED_STATES = ["Failed", "TimedOut", "Unknown"];

export const isActive = (run: Run) => run.ended === null;
export const hasFailed = (run: Run) => FAILED_STATES.includes(run.state);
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

/** A run of a pipeline's first job, with the state of all steps. Other runs stay as they are. */
export function asWhole(run: Run): Run {
  return run.pipeline ? { ...run, ...run.pipeline, item: undefined, latestStarted: undefined } : run;
}

/** The runs of a job with one entry for each run of its pipeline, even if the first step has items. */
export function wholeRuns(runs: Run[]): Run[] {
  return runs.filter((run) => (run.pipeline?.run ?? run.run) === run.run).map(asWhole);
}

/** The latest run of a job. With items it has the state of the worst one. */
export function lastRun({ last, lastItems }: Job): Run | null {
  if (last?.pipeline) return asWhole(last);
  if (!last || !lastItems) return last;
  const state = [...FAILED_STATES, "Running", "Waiting", "Cancelled"].find((candidate) => lastItems[candidate]) ?? last.state;
  const counts = Object.entries(lastItems).map(([name, number]) => `${number} ${name}`);
  return { ...last, state, detail: `items: ${counts.join(", ")}` };
}

/** The duration of the latest attempt so far. */
export function runDurationMs(run: Run): number | undefined {
  const started = run.latestStarted ?? run.started;
  if (!started || run.state === "Waiting") return undefined;
  return Math.max(0, (run.ended ? Date.parse(run.ended) : Date.now()) - Date.parse(started));
}
