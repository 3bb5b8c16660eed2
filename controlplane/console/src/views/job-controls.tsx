// The states and actions of jobs and runs, for both the list and the page of a job.

import { useState } from "preact/hooks";
import { request } from "../api/client";
import type { Job, JobRequest, Run } from "../api/types";
import { ActionButton, perform } from "../components/actions";
import { Badge } from "../components/basics";
import { Dialog } from "../components/dialog";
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

export function send(body: JobRequest, success: string, onRun?: (run: number) => void) {
  return perform(async () => {
    const { runs, note } = await request<{ runs: number[]; note?: string }>("jobs", { body });
    if (runs[0] !== undefined) onRun?.(runs[0]);
    return note ?? success;
  });
}

/** Asks for the parameters of a run. Only edited ones are sent, since the defaults of secrets are masked. */
function RunDialog({ job, onRun, onClose }: { job: Job; onRun?: (run: number) => void; onClose: () => void }) {
  const [parameters, setParameters] = useState<Record<string, string>>({});
  const submit = () => {
    onClose();
    void send({ start: { job: job.name, parameters } }, `Started ${job.name}.`, onRun);
  };
  return (
    <Dialog title={`Run ${job.name}`} submitLabel="Run" canSubmit onSubmit={submit} onClose={onClose}>
      {Object.entries(job.parameters ?? {}).map(([name, initial]) => (
        <label key={name}>
          {name}
          <input value={parameters[name] ?? initial} onInput={(event) => setParameters({ ...parameters, [name]: event.currentTarget.value })} />
        </label>
      ))}
    </Dialog>
  );
}

/** A drained queue has no tasks, but its latest run was one. */
export function hasQueue({ tasks, last }: Job): boolean {
  return tasks !== undefined || last?.cause === "task";
}

/** `onRun` gets the number of a run that the user has started. */
export function JobActions({ job, isQueue = hasQueue(job), onRun }: { job: Job; isQueue?: boolean; onRun?: (run: number) => void }) {
  const { name } = job;
  const isPaused = job.state === "Paused";
  // A run without a task would send the handler of a queue an empty request.
  const canRun = !isQueue || Boolean(job.schedule);
  const [isAsking, setAsking] = useState(false);
  const run = () => (job.parameters ? setAsking(true) : send({ run: name }, `Started ${name}.`, onRun));
  const toggle = () => (isPaused ? send({ resume: name }, `Resumed ${name}.`) : send({ pause: name }, `Paused ${name}.`));
  return (
    <>
      <ActionButton label={isPaused ? "Resume" : "Pause"} onAction={toggle} />
      {canRun && <ActionButton label="Run now" primary={onRun !== undefined && !isQueue} onAction={run} />}
      {isAsking && <RunDialog job={job} onRun={onRun} onClose={() => setAsking(false)} />}
    </>
  );
}

export function RunActions({ run }: { run: Run }) {
  const cancel = run.pipeline ? { cancelPipeline: run.run } : { cancel: run.run };
  if (isActive(run)) return <ActionButton label="Cancel" onAction={() => send(cancel, `Cancelled run ${run.run}.`)} />;
  return (
    <span class="row end">
      {canRetry(run) && <ActionButton label="Retry" onAction={() => send({ again: run.run }, `Retrying run ${run.run}.`)} />}
      {run.pipeline?.ended && <ActionButton label="Repeat all" onAction={() => send({ repeatPipeline: run.run }, `Repeating all steps of run ${run.run}.`)} />}
    </span>
  );
}
