// The list of jobs, and the failed runs of all jobs.

import { useQuery } from "../api/poll";
import type { Job, JobPage, Run } from "../api/types";
import { Badge, Card, Choice, Continuation, Empty, Loaded, Notice, PageHeader, Pager, SearchBox, Table, Tabs, Time } from "../components/basics";
import { plural, UNKNOWN } from "../format";
import { lastRun } from "../model/runs";
import { Link, useNumberParam, useParam, useSegments, viewUrl, withQuery } from "../router";
import { JobDetails } from "./job";
import { JobActions, JobState, RunActions, RunState, triggerOf } from "./job-controls";

const RUNS_PER_STATE = 100;
const TABS = { "": "All jobs", failed: "Failed runs" };
const FILTERS = { "": "Any state", failed: "Last run failed", active: "Running or waiting", paused: "Paused" };
const ORDERS = { "": "Default order", name: "By name", last: "By last run", next: "By next run" };

function JobRow({ job }: { job: Job }) {
  const last = lastRun(job);
  return (
    <tr>
      <th scope="row">
        <Link to={viewUrl(`jobs/${job.name}`)}>{job.name}</Link>
      </th>
      <td class={job.schedule ? "mono" : "muted wrap"}>{triggerOf(job)}</td>
      <td>
        <span class="row">
          <JobState job={job} />
          {job.tasks && job.tasks.waiting > 0 && <Badge tone="neutral">{job.tasks.waiting} waiting</Badge>}
          {job.tasks && job.tasks.failed > 0 && <Badge tone="bad">{plural(job.tasks.failed, "failed task")}</Badge>}
        </span>
      </td>
      <td>
        {last ? (
          <span class="row">
            <RunState run={last} />
            <span class="muted">
              <Time at={last.ended ?? last.started ?? last.scheduled} />
            </span>
          </span>
        ) : (
          UNKNOWN
        )}
      </td>
      <td>
        <Time at={job.next} />
      </td>
      <td>
        <span class="row end">
          <JobActions job={job} />
        </span>
      </td>
    </tr>
  );
}

function JobList() {
  const [q, only, order, offset] = [useParam("q"), useParam("only"), useParam("sort"), useNumberParam("offset")];
  // A search through the latest runs finds these jobs sooner than one through all names.
  const sort = order || (only === "failed" || only === "active" ? "last" : "");
  const after = useParam("after");
  const page = useQuery<JobPage>(withQuery("jobs/search", { q, only, sort, offset, after }));
  // The pager continues a search by itself while it has further matches.
  const isLastPage = page.data !== undefined && offset + page.data.jobs.length >= page.data.total;
  const controls = (
    <>
      {page.data && <span>{(page.data.partial || after ? "At least " : "") + plural(page.data.total, "job")}</span>}
      <Choice param="only" label="Filter" options={FILTERS} />
      <Choice param="sort" label="Sort" options={ORDERS} />
    </>
  );
  return (
    <>
      {page.data?.stale && <Notice tone="warn">{page.data.stale}</Notice>}
      <Card title="Scheduled jobs" aside={controls}>
        <Loaded query={page}>
          {({ total, jobs, partial }) => {
            if (total === 0 && (partial || after)) return <Empty title="No match in this part of the jobs" />;
            if (total === 0 && (q || only || sort)) return <Empty title="No job matches the search" />;
            return total === 0 ? (
              <Empty title="No jobs yet">
                <code>corelane explain ScheduledJob</code> shows an example, and <code>corelane job import</code> converts a crontab.
              </Empty>
            ) : (
              <>
                <Table columns={["Job", "Trigger", "State", "Last run", "Next run", "#Actions"]}>
                  {jobs.map((job) => (
                    <JobRow key={job.name} job={job} />
                  ))}
                </Table>
                <Pager total={total} />
              </>
            );
          }}
        </Loaded>
        {isLastPage && <Continuation param="after" next={page.data?.next} label="Search further" />}
      </Card>
    </>
  );
}

function useRuns(state: string) {
  const path = withQuery("jobs/runs", { state, limit: RUNS_PER_STATE, before: useNumberParam("before") || undefined });
  return useQuery<{ runs: Run[]; next?: number }>(path, { intervalMs: 5_000 });
}

function FailedRuns() {
  const q = useParam("q");
  const queries = [useRuns("Failed"), useRuns("TimedOut"), useRuns("Unknown")] as const;
  const all = queries.flatMap(({ data }) => data?.runs ?? []).toSorted((one, other) => other.run - one.run);
  // All three lists are complete only down to the highest of their cursors.
  const oldest = Math.max(...queries.map(({ data }) => data?.next ?? 0));
  const runs = all.filter((run) => run.run >= oldest && run.job.includes(q.trim().toLowerCase()));
  // A node without jobs responds with 404.
  const query = queries[0].error?.status === 404 ? { data: { runs: [] } } : queries[0];
  return (
    <Card title="Failed runs">
      <Loaded query={query}>
        {() =>
          runs.length === 0 ? (
            <Empty title={oldest > 0 ? "No failed runs in this part of the history" : "No failed runs"} />
          ) : (
            <Table columns={["Job", "State", "Cause", "Ended", "#Actions"]}>
              {runs.map((run) => (
                <tr key={run.run}>
                  <th scope="row">
                    <Link to={viewUrl(`jobs/${run.job}`, { run: run.run })}>{run.job}</Link>
                    <small class="muted">{[`Run ${run.run}`, run.item, run.task].filter(Boolean).join(" · ")}</small>
                  </th>
                  <td>
                    <RunState run={run} />
                  </td>
                  <td class="wrap">{run.detail}</td>
                  <td>
                    <Time at={run.ended} />
                  </td>
                  <td class="number">
                    <RunActions run={run} />
                  </td>
                </tr>
              ))}
            </Table>
          )
        }
      </Loaded>
      <Continuation param="before" next={oldest || undefined} label="Older runs" />
    </Card>
  );
}

export function Jobs() {
  const [name, view] = [useSegments().slice(1).join("/"), useParam("view")];
  if (name) return <JobDetails name={name} />;
  return (
    <>
      <PageHeader title="Jobs" subtitle="Select a job for its runs, its graph and its output.">
        <SearchBox label="Search jobs" />
      </PageHeader>
      <Tabs label="Jobs" tabs={TABS} />
      {view === "failed" ? <FailedRuns /> : <JobList />}
    </>
  );
}
