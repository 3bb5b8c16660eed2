// One job: its graph, its runs, and the output of the selected run.

import { Fragment } from "preact";
import { type Query, useQuery } from "../api/poll";
import type { JobGraph, JobPage, Run } from "../api/types";
import { Card, Empty, Loaded, Notice, PageHeader, Pager, Table, Time } from "../components/basics";
import { Graph, type GraphNode } from "../components/graph";
import { millis, orUnknown, relativeTime } from "../format";
import { representative, runDurationMs, runTone, stateLabel, wholeRuns } from "../model/runs";
import { Link, navigate, urlWith, useNumberParam, viewUrl, withQuery } from "../router";
import { hasQueue, JobActions, JobState, RunActions, RunState, triggerOf } from "./job-controls";
import { Output } from "./job-output";
import { Queue, useBacklog } from "./job-queue";

const RUNS_PER_PAGE = 10;
const MAX_RUNS = 500;
const LIVE = { intervalMs: 1_000 };

function stepNode({ name, runs }: JobGraph["steps"][number], selected: boolean): GraphNode {
  const run = representative(runs);
  const node = { id: name, title: name.replace(/^.*\//, ""), selected, link: viewUrl(`jobs/${name}`, { run: run?.run }) };
  if (!run) return { ...node, tone: "neutral", detail: "No run" };
  const suffix = runs.length > 1 ? ` · ${runs.length} items` : "";
  return { ...node, tone: runTone(run), detail: stateLabel(run) + suffix };
}

function Steps({ job, run }: { job: string; run?: number }) {
  const query = useQuery<JobGraph>(withQuery("jobs/graph", { job, run }));
  if (!query.error && (query.data?.steps.length ?? 0) < 2) return null;
  const aside = query.data?.truncated ? "Only the nearest steps are drawn" : run && `Steps that belong to run ${run}`;
  return (
    <Card title="Graph" aside={aside}>
      <Loaded query={query}>
        {({ steps }) => (
          <Graph
            label="Steps of the graph"
            nodes={steps.map((step) => stepNode(step, step.name === job))}
            edges={steps.flatMap(({ name, dependsOn }) => dependsOn.map((from) => ({ from, to: name })))}
          />
        )}
      </Loaded>
    </Card>
  );
}

function History({ runs, selected }: { runs: Run[]; selected?: Run }) {
  const offset = useNumberParam("offset");
  if (runs.length === 0) return <Empty title="No runs yet">Run the job now, or wait for its trigger.</Empty>;
  return (
    <>
      <Table columns={["Run", "State", "Started", "#Duration", "#Actions"]}>
        {runs.slice(offset, offset + RUNS_PER_PAGE).map((run) => (
          <tr key={run.run} class={run.run === (selected?.pipeline?.run ?? selected?.run) ? "selected" : undefined}>
            <th scope="row" class="nowrap">
              <Link to={urlWith({ run: run.run })}>Run {run.run}</Link>
              <small class="muted">{[run.cause, run.item, run.task].filter(Boolean).join(" · ")}</small>
            </th>
            <td>
              <RunState run={run} />
            </td>
            <td>
              <Time at={run.latestStarted ?? run.started} />
            </td>
            <td class="number">{orUnknown(runDurationMs(run), millis)}</td>
            <td class="number">
              <RunActions run={run} />
            </td>
          </tr>
        ))}
      </Table>
      <Pager total={runs.length} size={RUNS_PER_PAGE} />
    </>
  );
}

/** The parameters of a run, and the outputs that it passes to the later steps of its pipeline. */
function Variables({ title, variables }: { title: string; variables?: Record<string, string> }) {
  if (!variables) return null;
  return (
    <Card title={title}>
      <dl>
        {Object.entries(variables).map(([name, value]) => (
          <Fragment key={name}>
            <dt class="mono">{name}</dt>
            <dd class="mono wrap">{value}</dd>
          </Fragment>
        ))}
      </dl>
    </Card>
  );
}

/** The runs of a job. Those of a queue leave out its backlog, which would hide all others. */
function useHistory(job: string, isQueue: boolean): Query<{ runs: Run[] }> {
  const newest = useQuery<{ runs: Run[] }>(withQuery("jobs/runs", { job, limit: MAX_RUNS }), LIVE);
  const succeeded = useQuery<{ runs: Run[] }>(isQueue ? withQuery("jobs/runs", { job, state: "Succeeded", limit: RUNS_PER_PAGE }) : undefined);
  if (!isQueue || !newest.data) return newest;

  const started = newest.data.runs.filter((run) => run.cause !== "task" || run.state !== "Waiting");
  const byNumber = new Map([...started, ...(succeeded.data?.runs ?? [])].map((run) => [run.run, run]));
  const runs = [...byNumber.values()];
  runs.sort((a, b) => b.run - a.run);
  return { ...newest, data: { runs } };
}

export function JobDetails({ name }: { name: string }) {
  const jobs = useQuery<Pick<JobPage, "jobs" | "stale">>(withQuery("jobs", { job: name }));
  const job = jobs.data?.jobs[0];
  const backlog = useBacklog(name);
  const isQueue = (job !== undefined && hasQueue(job)) || backlog?.attempts !== undefined;

  const history = useHistory(name, isQueue);
  const wanted = useNumberParam("run");
  const task = useQuery<{ runs: Run[] }>(isQueue && wanted ? withQuery("jobs/runs", { job: name, run: wanted }) : undefined, LIVE);
  const selected = [...(history.data?.runs ?? []), ...(task.data?.runs ?? [])].find((run) => wanted === 0 || run.run === wanted);

  const title = (
    <>
      <Link to={viewUrl("jobs")}>Jobs</Link> <span class="muted">/</span> {name}
    </>
  );
  const facts = job && [triggerOf(job), job.schedule && job.timeZone, job.next && `next run ${relativeTime(Date.parse(job.next))}`];
  return (
    <>
      <PageHeader title={title} subtitle={facts?.filter(Boolean).join(" · ")}>
        {job && <JobState job={job} />}
        {job && <JobActions job={job} isQueue={isQueue} onRun={(run) => navigate(urlWith({ run, offset: undefined }))} />}
      </PageHeader>
      <Loaded query={jobs}>
        {({ stale }) => (
          <>
            {stale && <Notice tone="warn">{stale}</Notice>}
            {job?.reason && <Notice tone="warn">{job.reason}</Notice>}
            {isQueue && backlog && <Queue key={name} job={name} backlog={backlog} />}
            <Steps job={name} run={wanted || selected?.run} />
            <div class="grid top">
              <Card title="Runs">
                <Loaded query={history}>{({ runs }) => <History runs={wholeRuns(runs)} selected={selected} />}</Loaded>
              </Card>
              {selected ? (
                <Output key={`${selected.run} ${selected.tries}`} run={selected} />
              ) : (
                <Card title="Output">
                  <Empty title={wanted ? `Run ${wanted} is not in the history` : "No output yet"} />
                </Card>
              )}
              <Variables title="Parameters of the run" variables={selected?.parameters} />
              <Variables title="Values for later steps" variables={selected?.values} />
            </div>
          </>
        )}
      </Loaded>
    </>
  );
}
