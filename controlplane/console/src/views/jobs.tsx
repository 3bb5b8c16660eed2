// The list of jobs, and the failed runs of all jobs.

import { useQuery } from "../api/poll";
import type { Job, JobPage, Run } from "../api/types";
import { Card, Choice, Empty, Loaded, Notice, PageHeader, Pager, SearchBox, Table, Tabs, Time } from "../components/basics";
import { plural, UNKNOWN } from "../format";
import { lastRun } from "../model/runs";
import { Link, useNumberParam, useParam, useSegments, viewUrl, withQuery } from "../router";
import { JobDetails } from "./job";
import { JobActions, JobState, RunActions, RunState, triggerOf } from "./job-controls";

const MAX_FAILED_RUNS = 200;
const TABS = { "": "All jobs", failed: "Failed runs" };
const FILTERS = { "": "Any state", failed: "Last run failed", active: "Running or waiting", paused: "Paused" };
const ORDERS = { "": "By name", last: "By last run", next: "By next run" };

function JobRow({ job }: { job: Job }) {
  const last = lastRun(job);
  return (
    <tr>
      <th scope="row">
        <Link to={viewUrl(`jobs/${job.name}`)}>{job.name}</Link>
      </th>
      <td class={job.schedule ? "mono" : "muted wrap"}>{triggerOf(job)}</td>
      <td>
        <JobState job={job} />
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
  const [q, only, sort, offset] = [useParam("q"), useParam("only"), useParam("sort"), useNumberParam("offset")];
  const page = useQuery<JobPage>(withQuery("jobs/search", { q, only, sort, offset }));
  const controls = (
    <>
      {page.data && <span>{plural(page.data.total, "job")}</span>}
      <Choice param="only" label="Filter" options={FILTERS} />
      <Choice param="sort" label="Sort" options={ORDERS} />
    </>
  );
  return (
    <>
      {page.data?.stale && <Notice tone="warn">{page.data.stale}</Notice>}
      {page.data?.partial && <Notice tone="neutral">Filters and sorting cover the first 50,000 jobs, or the latest 50,000 runs.</Notice>}
      <Card title="Scheduled jobs" aside={controls}>
        <Loaded query={page}>
          {({ total, jobs }) => {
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
      </Card>
    </>
  );
}

function useRuns(state: string) {
  return useQuery<{ runs: Run[] }>(withQuery("jobs/runs", { state, limit: MAX_FAILED_RUNS }), { intervalMs: 5_000 });
}

function FailedRuns() {
  const q = useParam("q");
  const queries = [useRuns("Failed"), useRuns("TimedOut"), useRuns("Unknown")] as const;
  const all = queries.flatMap(({ data }) => data?.runs ?? []).toSorted((one, other) => other.run - one.run);
  const runs = all.slice(0, MAX_FAILED_RUNS).filter((run) => run.job.includes(q));
  // A node without jobs responds with 404.
  const query = queries[0].error?.status === 404 ? { data: { runs: [] } } : queries[0];
  return (
    <Card title="Failed runs" aside={all.length >= MAX_FAILED_RUNS && `The latest ${MAX_FAILED_RUNS}`}>
      <Loaded query={query}>
        {() =>
          runs.length === 0 ? (
            <Empty title="No failed runs" />
          ) : (
            <Table columns={["Job", "State", "Cause", "Ended", "#Actions"]}>
              {runs.map((run) => (
                <tr key={run.run}>
                  <th scope="row">
                    <Link to={viewUrl(`jobs/${run.job}`, { run: run.run })}>{run.job}</Link>
                    <small class="muted">{[`Run ${run.run}`, run.item].filter(Boolean).join(" · ")}</small>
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
