// The overview: problems first, then traffic and nodes.

import { useQuery } from "../api/poll";
import type { InstanceList, JobPage, NodeStatus } from "../api/types";
import { Badge, Card, Meter, Notice, PageHeader, Table } from "../components/basics";
import { Chart, type ChartSpec } from "../components/chart";
import { duration, millis, nodeLabel, orUnknown, percent, plural, rate, UNKNOWN } from "../format";
import type { Cluster } from "../model/cluster";
import { isDown, problemsOf } from "../model/problems";
import { Link, withQuery } from "../router";

const MAX_PROBLEMS = 12;
/** A shard above this load has no reserve. */
const HIGH_LOAD = 0.85;

const CHARTS: ChartSpec[] = [
  {
    title: "Requests",
    format: rate,
    series: [
      { label: "HTTP", tone: "info", value: (rates) => rates.http.requests },
      { label: "Redis", tone: "good", value: (rates) => rates.commands.requests },
    ],
  },
  {
    title: "Errors",
    format: rate,
    series: [
      { label: "HTTP 5xx", tone: "bad", value: (rates) => rates.http.errors },
      { label: "Redis", tone: "warn", value: (rates) => rates.commands.errors },
    ],
  },
  {
    title: "HTTP latency",
    format: millis,
    series: [
      { label: "p50", tone: "info", value: (rates) => rates.http.p50Ms },
      { label: "p99", tone: "warn", value: (rates) => rates.http.p99Ms },
    ],
  },
  {
    title: "Redis latency in the shard",
    format: millis,
    series: [
      { label: "p50", tone: "info", value: (rates) => rates.commands.p50Ms },
      { label: "p99", tone: "warn", value: (rates) => rates.commands.p99Ms },
    ],
  },
];

function Problems({ cluster }: { cluster: Cluster }) {
  const names = Object.values(cluster.stats.nodes).flatMap((stats) => stats?.jobsWithFailures ?? []);
  const jobs = useQuery<JobPage>(names.length > 0 ? withQuery("jobs/search", { names: names.toSorted().join(",") }) : undefined);
  const instances = useQuery<InstanceList>("instances", { intervalMs: 5_000 });
  const problems = problemsOf(cluster, instances.data?.items ?? [], jobs.data?.jobs ?? []);
  if (problems.length === 0) {
    const error = jobs.error ?? instances.error;
    if (error) return <Notice tone="warn">Cannot check jobs and services: {error.message}</Notice>;
    const isChecked = instances.data && (jobs.data || names.length === 0);
    return <Notice tone={isChecked ? "good" : "neutral"}>{isChecked ? "Everything is healthy." : "Checking…"}</Notice>;
  }
  return (
    <section class="problems" aria-label="Problems">
      {problems.slice(0, MAX_PROBLEMS).map(({ tone, subject, text, link }) => (
        <Notice key={subject + text} tone={tone}>
          <span>
            <strong>{subject}:</strong> {text}
          </span>
          {link && <Link to={link}>Details</Link>}
        </Notice>
      ))}
      {problems.length > MAX_PROBLEMS && <p class="muted">and {plural(problems.length - MAX_PROBLEMS, "more problem")}</p>}
    </section>
  );
}

function ShardLoad({ loads }: { loads?: number[] }) {
  if (!loads) return <>{UNKNOWN}</>;
  const highest = Math.max(...loads);
  const tone = (load: number) => (load > HIGH_LOAD ? "bad" : "info");
  if (loads.length === 1) return <Meter share={highest} label={percent(highest)} tone={tone(highest)} />;
  return (
    <span class="meter">
      <span class="shards">
        {loads.map((load, shard) => (
          <span key={shard} title={`Shard ${shard}: ${percent(load)}`}>
            <span class={tone(load)} style={{ height: `${Math.min(1, load) * 100}%` }} />
          </span>
        ))}
      </span>
      <span>max. {percent(highest)}</span>
    </span>
  );
}

function NodeRow({ node, cluster }: { node: NodeStatus; cluster: Cluster }) {
  const hasFaults = node.refused || node.failures?.length || node.faults?.length || !cluster.stats.nodes[node.name];
  const up = hasFaults ? <Badge tone="warn">Degraded</Badge> : <Badge tone="good">Up</Badge>;
  return (
    <tr>
      <th scope="row">
        {nodeLabel(node.name)} <span class="muted mono">{node.address}</span>
      </th>
      <td>{isDown(node, cluster) ? <Badge tone="bad">Down</Badge> : up}</td>
      <td>
        <span class="row">
          <Badge tone={node.role === "leader" ? "info" : "neutral"}>{node.role}</Badge>
          {String(cluster.status.scheduler?.node) === node.name && <Badge tone="info">scheduler</Badge>}
        </span>
      </td>
      <td>{node.cache ? <Badge tone={node.cache.role === "primary" ? "info" : "neutral"}>{node.cache.role}</Badge> : UNKNOWN}</td>
      <td>
        <ShardLoad loads={cluster.history.at(-1)?.rates?.shardLoad[node.name]} />
      </td>
      <td class="number">{node.silent && node.serves === 0 ? UNKNOWN : node.serves}</td>
      <td class="number">{orUnknown(cluster.stats.nodes[node.name]?.uptimeMs, duration)}</td>
    </tr>
  );
}

export function Overview({ cluster }: { cluster: Cluster }) {
  const { nodes, revision } = cluster.status;
  const down = nodes.filter((node) => isDown(node, cluster));
  const up = nodes.filter((node) => !isDown(node, cluster));
  return (
    <>
      <PageHeader title="Overview" subtitle={`${up.length} of ${plural(nodes.length, "node")} up · revision ${revision}`} />
      <Problems cluster={cluster} />
      <div class="grid">
        {CHARTS.map((spec) => (
          <Chart key={spec.title} spec={spec} history={cluster.history} />
        ))}
      </div>
      <Card title="Nodes">
        <Table columns={["Node", "State", "Control plane", "Cache", "Shard load", "#Revision", "#Uptime"]}>
          {[...down, ...up].map((node) => (
            <NodeRow key={node.name} node={node} cluster={cluster} />
          ))}
        </Table>
      </Card>
    </>
  );
}
