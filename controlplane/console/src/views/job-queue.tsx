// The queue of a job: its backlog, and its failed tasks with their bodies.

import { useQuery } from "../api/poll";
import type { Task, TaskPage } from "../api/types";
import { ActionButton } from "../components/actions";
import { Card, Empty, Loaded, Table } from "../components/basics";
import { relativeTime } from "../format";
import { withQuery } from "../router";
import { send } from "./job-controls";

const MAX_FAILED_TASKS = 20;

function Body({ task }: { task: Task }) {
  if (task.body !== undefined) return <pre class="value">{task.body}</pre>;
  return <span class="muted">{task.bodyBytes === undefined ? "None" : `${task.bodyBytes} bytes; showing it needs the role write`}</span>;
}

function FailedTasks({ page }: { page: TaskPage }) {
  if (page.tasks.length === 0) return <Empty title="No failed tasks" />;

  return (
    <Table columns={["Failed task", "#Attempts", "Cause", "Body", "#Actions"]}>
      {page.tasks.map((task) => (
        <tr key={task.run}>
          <th scope="row" class="wrap">
            {task.id ?? `Run ${task.run}`}
          </th>
          <td class="number">{task.attempts}</td>
          <td class="wrap">{task.detail}</td>
          <td>
            <Body task={task} />
          </td>
          <td class="number">
            <ActionButton label="Retry" onAction={() => send({ again: task.run }, `Retrying run ${task.run}.`)} />
          </td>
        </tr>
      ))}
    </Table>
  );
}

function summary({ counts, oldestDue }: TaskPage): string {
  const oldest = oldestDue ? ` · the oldest was due ${relativeTime(Date.parse(oldestDue))}` : "";
  return `${counts.waiting} waiting · ${counts.running} running · ${counts.failed} failed${oldest}`;
}

export function Queue({ job }: { job: string }) {
  const query = useQuery<TaskPage>(withQuery(`jobs/${encodeURIComponent(job)}/tasks`, { state: "failed", limit: MAX_FAILED_TASKS }));
  const controls = query.data && (
    <>
      <span>{summary(query.data)}</span>
      <ActionButton label="Retry all" onAction={() => send({ retryTasks: job }, `Retrying the tasks of ${job}.`)} />
    </>
  );

  return (
    <Card title="Queue" aside={controls}>
      <Loaded query={query}>{(page) => <FailedTasks page={page} />}</Loaded>
    </Card>
  );
}
