// A table of tasks, with their bodies and the buttons that retry or delete them.

import { useState } from "preact/hooks";
import { request } from "../api/client";
import type { Task } from "../api/types";
import { ActionButton, perform } from "../components/actions";
import { Badge, Empty, Table, type Tone } from "../components/basics";
import { Dialog } from "../components/dialog";
import { bytes } from "../format";
import { stateLabel } from "../model/runs";
import { Link, urlWith } from "../router";
import { send } from "./job-controls";

/** A table shows this much of each body; `corelane job tasks JOB ID` has all of it. */
const MAX_BODY_CHARS = 10_000;

const FAILED_STATES = new Set(["Failed", "TimedOut", "Unknown"]);
const TONES: Record<string, Tone> = { Running: "info", Succeeded: "good" };

export const tasksPath = (job: string): string => `jobs/${encodeURIComponent(job)}/tasks`;
export const taskPath = (job: string, id: string): string => `${tasksPath(job)}/${encodeURIComponent(id)}`;

/** Asks before it deletes `subject`. */
export function DeleteButton({ label, subject, onDelete }: { label: string; subject: string; onDelete: () => Promise<void> }) {
  const [isAsking, setAsking] = useState(false);
  const submit = () => {
    setAsking(false);
    void onDelete();
  };

  return (
    <>
      <ActionButton label={label} onAction={() => setAsking(true)} />
      {isAsking && (
        <Dialog title={`Delete ${subject}?`} submitLabel="Delete" canSubmit onSubmit={submit} onClose={() => setAsking(false)}>
          <p>A deleted task never runs, and its body is lost.</p>
        </Dialog>
      )}
    </>
  );
}

/** Also frees the task's ID. One without an ID goes by its run, since another task may have that number as its ID. */
function deleteTask(job: string, { id, run }: Task): Promise<void> {
  if (id === undefined) return send({ cancel: run }, `Deleted the task of run ${run}.`);

  return perform(async () => {
    await request(taskPath(job, id), { method: "DELETE" });
    return `Deleted the task ${id}.`;
  });
}

function Actions({ job, task }: { job: string; task: Task }) {
  const { id, run, state, attempts } = task;
  const hasFailed = FAILED_STATES.has(state);
  if (task.priority === undefined || (!hasFailed && state !== "Waiting")) return null;

  return (
    <span class="row end">
      {(hasFailed || attempts > 0) && <ActionButton label="Retry" onAction={() => send({ again: run }, `Retrying run ${run}.`)} />}
      <DeleteButton label="Delete" subject={id === undefined ? `the task of run ${run}` : `the task ${id}`} onDelete={() => deleteTask(job, task)} />
    </span>
  );
}

function Body({ task: { body, bodyBytes } }: { task: Task }) {
  if (body === undefined) return <span class="muted">{bodyBytes === undefined ? "None" : `${bytes(bodyBytes)}; showing it needs the role write`}</span>;
  return <pre class="value short">{body.length > MAX_BODY_CHARS ? `${body.slice(0, MAX_BODY_CHARS)}…` : body}</pre>;
}

export function TaskTable({ job, tasks }: { job: string; tasks: Task[] }) {
  if (tasks.length === 0) return <Empty title="No tasks" />;

  return (
    <Table columns={["Task", "State", "#Attempts", "Detail", "Body", "#Actions"]}>
      {tasks.map((task) => (
        <tr key={task.run}>
          <th scope="row" class="wrap">
            <Link to={urlWith({ run: task.run })}>{task.id ?? `Run ${task.run}`}</Link>
            {task.id !== undefined && <small class="muted">Run {task.run}</small>}
          </th>
          <td>
            <Badge tone={FAILED_STATES.has(task.state) ? "bad" : (TONES[task.state] ?? "neutral")}>{stateLabel(task)}</Badge>
          </td>
          <td class="number">{task.attempts}</td>
          <td class="wrap">{task.detail}</td>
          <td>
            <Body task={task} />
          </td>
          <td class="number">
            <Actions job={job} task={task} />
          </td>
        </tr>
      ))}
    </Table>
  );
}
