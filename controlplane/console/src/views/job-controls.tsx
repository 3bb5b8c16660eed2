// The states and actions of jobs and runs, for both the list and the page of a job.

import { request } from "../api/client";
import type { Job, JobRequest, Run } from "../api/types";
import { ActionButton, perform } from "../components/actions";
import { Badge } from "../components/basics";
import { canRetry, isActive, runTone, stateLabel } from "../model/runs";

const MAX_NAMED_PARENTS = 3;

export function triggerOf({ schedule, dependsOn }: Job): string {
  if (schedule) return schedule;
  if (dependsOn.length === 0) return "on request";
  return dependsOn.length > MAX_NAMED_PARENTS ? `after ${dependsOn.length} jobs` : `after ${dependsOn.join(", ")}`;
}

export function JobState({ job }: { job: Job }) {
  return (
    <Badge tone={job.state === "Paused" || job.state === "Suspended" ? "warn" : "neutral"} title={job.reason ?? undefined}>
      {stateLabel(job)}
    </Badge>
  );
}

export function RunState({ run }: { run: Run }) {
  return (
    <Badge tone={runTone(run)} title={run.detail}>
      {stateLabel(run)}
    </Badge>
  );
}

function send(body: JobRequest, success: string, onRun?: (run: number) => void) {
  return perform(async () => {
    const { runs, note } = await request<{ runs: number[]; note?: string }>("jobs", { body });
    if (runs[0] !== undefined) onRun?.(runs[0]);
    return note ?? success;
  });
}

/** `onRun` gets the number of a run that the user has started. */
export function JobActions({ job, onRun }: { job: Job; onRun?: (run: number) => void }) {
  const { name } = job;
  const isPaused = job.state === "Paused";
  const toggle = () => (isPaused ? send({ resume: name }, `Resumed ${name}.`) : send({ pause: name }, `Paused ${name}.`));
  return (
    <>
      <ActionButton label={isPaused ? "Resume" : "Pause"} onAction={toggle} />
      <ActionButton label="Run now" primary={onRun !== undefined} onAction={() => send({ run: name }, `Started ${name}.`, onRun)} />
    </>
  );
}

export function RunActions({ run }: { run: Run }) {
  if (isActive(run)) return <ActionButton label="Cancel" onAction={() => send({ cancel: run.run }, `Cancelled run ${run.run}.`)} />;
  return canRetry(run) ? <ActionButton label="Retry" onAction={() => send({ again: run.run }, `Retrying run ${run.run}.`)} /> : null;
}
