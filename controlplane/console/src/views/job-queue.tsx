// The queue of a job: charts of its backlog and rate, and its tasks by state or by ID.

import { useEffect, useState } from "preact/hooks";
import { useQuery } from "../api/poll";
import type { Task, TaskCounts, TaskPage } from "../api/types";
import { ActionButton } from "../components/actions";
import { Card, Choice, Continuation, Empty, Loaded, SearchBox } from "../components/basics";
import { Chart, type ChartSpec } from "../components/chart";
import { Dialog } from "../components/dialog";
import { count, plural, rate, relativeTime } from "../format";
import { type QueueSample, type QueueValues, withSample } from "../model/queue";
import { useNumberParam, useParam, withQuery } from "../router";
import { send } from "./job-controls";
import { DeleteButton, TaskTable, taskPath, tasksPath } from "./job-tasks";

/** The number of tasks of each state in the list of all states. */
const TASKS_PER_STATE = 5;
const TASKS_PER_PAGE = 20;

const STATES = { "": "All states", running: "Running", failed: "Failed", waiting: "Waiting" };

const BACKLOG: ChartSpec<QueueValues> = {
  title: "Backlog",
  format: count,
  isCount: true,
  series: [
    { label: "Waiting", tone: "info", value: ({ waiting }) => waiting },
    { label: "Running", tone: "good", value: ({ running }) => running },
    { label: "Failed", tone: "bad", value: ({ failed }) => failed },
  ],
};

const ATTEMPTS: ChartSpec<QueueValues> = {
  title: "Rate",
  format: rate,
  series: [
    { label: "Succeeded", tone: "good", value: ({ successRate }) => successRate },
    { label: "Failed", tone: "bad", value: ({ failureRate }) => failureRate },
  ],
};

/** Polls the counters of a job's tasks. */
export function useBacklog(job: string): TaskPage | undefined {
  return useQuery<TaskPage>(withQuery(tasksPath(job), { limit: 0 })).data;
}

function Charts({ backlog }: { backlog: TaskPage }) {
  const [history, setHistory] = useState<QueueSample[]>([]);
  useEffect(() => setHistory((earlier) => withSample(earlier, backlog, Date.now())), [backlog]);

  return (
    <div class="grid">
      <Chart spec={BACKLOG} history={history} />
      <Chart spec={ATTEMPTS} history={history} />
    </div>
  );
}

/** The first tasks of each state. The running ones come first, and no backlog hides the failed ones. */
function AllStates({ job }: { job: string }) {
  const useFirst = (state: keyof TaskCounts) => useQuery<TaskPage>(withQuery(tasksPath(job), { state, limit: TASKS_PER_STATE }));
  const running = useFirst("running");
  const failed = useFirst("failed");
  const waiting = useFirst("waiting");

  // A task can change its state between the responses.
  const pages = [running.data, failed.data, waiting.data];
  const tasks = [...new Map(pages.flatMap((page) => page?.tasks ?? []).map((task) => [task.run, task])).values()];
  const isPartial = pages.some((page) => page?.next !== undefined);

  return (
    <Loaded query={waiting}>
      {() => (
        <>
          <TaskTable job={job} tasks={tasks} />
          {isPartial && <footer class="muted">These are the first tasks of each state. Choose a state to see all of them.</footer>}
        </>
      )}
    </Loaded>
  );
}

function OneState({ job, state }: { job: string; state: string }) {
  const query = useQuery<TaskPage>(withQuery(tasksPath(job), { state, from: useNumberParam("after"), limit: TASKS_PER_PAGE }));

  return (
    <Loaded query={query}>
      {({ tasks, next }) => (
        <>
          <TaskTable job={job} tasks={tasks} />
          <Continuation param="after" next={next} label="Next" />
        </>
      )}
    </Loaded>
  );
}

function FoundTask({ job, id }: { job: string; id: string }) {
  const query = useQuery<Task>(taskPath(job, id));

  if (query.error?.status === 404) {
    return <Empty title="No such task">Enter a whole ID, or the run number of a task without one. An ID is remembered for a day after its task.</Empty>;
  }
  return <Loaded query={query}>{(task) => <TaskTable job={job} tasks={[task]} />}</Loaded>;
}

function summary({ counts, oldestDue }: TaskPage): string {
  const oldest = oldestDue ? ` · the oldest was due ${relativeTime(Date.parse(oldestDue))}` : "";
  return `${count(counts.waiting)} waiting · ${count(counts.running)} running · ${count(counts.failed)} failed${oldest}`;
}

function RetryAllButton({ job, failed }: { job: string; failed: number }) {
  const [isAsking, setAsking] = useState(false);
  const submit = () => {
    setAsking(false);
    void send({ retryTasks: job }, `Retrying the tasks of ${job}.`);
  };

  return (
    <>
      <ActionButton label="Retry all" onAction={() => setAsking(true)} />
      {isAsking && (
        <Dialog title={`Retry all tasks of ${job}?`} submitLabel="Retry" canSubmit onSubmit={submit} onClose={() => setAsking(false)}>
          <p>This repeats {plural(failed, "failed task")}, and ends the backoff of waiting ones. The search and the chosen state do not narrow it.</p>
        </Dialog>
      )}
    </>
  );
}

export function Queue({ job, backlog }: { job: string; backlog: TaskPage }) {
  const id = useParam("q");
  const state = useParam("state");
  const { failed } = backlog.counts;

  const controls = (
    <>
      <span>{summary(backlog)}</span>
      <RetryAllButton job={job} failed={failed} />
      {failed > 0 && <DeleteButton label="Delete failed" subject={plural(failed, "failed task")} onDelete={() => send({ purgeTasks: job }, `Deleted the failed tasks of ${job}.`)} />}
    </>
  );

  return (
    <>
      <Charts backlog={backlog} />
      <Card title="Queue" aside={controls}>
        <div class="row">
          <SearchBox label="Find a task by its ID" />
          <Choice param="state" label="State of the tasks" options={STATES} />
        </div>
        {id && <FoundTask job={job} id={id} />}
        {!id && (state ? <OneState job={job} state={state} /> : <AllStates job={job} />)}
      </Card>
    </>
  );
}
