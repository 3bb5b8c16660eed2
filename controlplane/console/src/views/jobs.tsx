// The list of jobs.

import { useQuery } from "../api/poll";
import type { Job, JobPage } from "../api/types";
import { Card, Empty, Loaded, Notice, PageHeader, Pager, SearchBox, Table, Time } from "../components/basics";
import { plural, UNKNOWN } from "../format";
import { lastRun } from "../model/runs";
import { Link, useNumberParam, useParam, useSegments, viewUrl, withQuery } from "../router";
import { JobDetails } from "./job";
import { JobActions, JobState, RunState, triggerOf } from "./job-controls";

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
  const [q, offset] = [useParam("q"), useNumberParam("offset")];
  const page = useQuery<JobPage>(withQuery("jobs/search", { q, offset }));
  return (
    <>
      <PageHeader title="Jobs" subtitle="Select a job for its runs, its graph and its output.">
        <SearchBox label="Search jobs" />
      </PageHeader>
      {page.data?.stale && <Notice tone="warn">{page.data.stale}</Notice>}
      <Card title="Scheduled jobs" aside={page.data && plural(page.data.total, "job")}>
        <Loaded query={page}>
          {({ total, jobs }) => {
            if (total === 0 && q) return <Empty title="No job matches the search" />;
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

export function Jobs() {
  const name = useSegments().slice(1).join("/");
  return name ? <JobDetails name={name} /> : <JobList />;
}
