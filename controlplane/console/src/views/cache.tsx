// The cache: memory, hit rate, the copies on each node, and slow commands.

import { useQuery } from "../api/poll";
import type { CacheStatus, NodeStats, NodeStatus, SlowCommands, User } from "../api/types";
import { Badge, Card, Empty, Loaded, Meter, PageHeader, Stat, Table, Time } from "../components/basics";
import { Chart, type ChartSpec } from "../components/chart";
import { SignInButton } from "../components/sign-in";
import { bytes, count, millis, nodeLabel, orUnknown, percent, plural, rate, sum, UNKNOWN } from "../format";
import { type Cluster, primariesOf } from "../model/cluster";
import { keyHolders } from "../model/rates";

const ALL_SLOTS = 16_384;
const MAX_SLOW_COMMANDS = 20;

const COMMANDS: ChartSpec = {
  title: "Commands",
  format: rate,
  series: [
    { label: "All", tone: "info", value: (rates) => rates.commands.requests },
    { label: "Errors", tone: "bad", value: (rates) => rates.commands.errors },
  ],
};

const HIT_RATE: ChartSpec = {
  title: "Lookups",
  format: percent,
  max: 1,
  series: [{ label: "Hit rate", tone: "good", value: (rates) => rates.hitRate }],
};

const keysOf = (stats: NodeStats) => sum(stats.shards, (shard) => shard.keys);
const slotsOf = (cache: CacheStatus) => cache.share?.slots ?? (cache.role === "spare" ? 0 : ALL_SLOTS);

function State({ cache }: { cache: CacheStatus }) {
  const { moving, resyncPercent } = cache;
  if (cache.primary === null) return <Badge tone="bad">No primary</Badge>;
  if (resyncPercent !== undefined) return <Badge tone="warn">Resync {resyncPercent}%</Badge>;
  if (moving) return <Badge tone="info">{`Moving ${plural(moving.slots, "slot")} to node ${moving.to}: ${moving.percent}%`}</Badge>;
  if (cache.role === "spare") return <Badge tone="neutral">Standing by</Badge>;
  if (cache.role === "primary") return <Badge tone="good">Serving</Badge>;
  return cache.inSync ? <Badge tone="good">In sync</Badge> : <Badge tone="warn">Out of sync</Badge>;
}

function NodeRow({ node, stats }: { node: NodeStatus; stats?: NodeStats | null }) {
  const { cache } = node;
  const used = stats?.cache.usedBytes;
  const limit = cache?.limitBytes ?? stats?.resources?.cache.limitBytes;
  const unreplicated = stats ? <Badge tone="good">Serving</Badge> : <Badge tone="bad">No response</Badge>;
  return (
    <tr>
      <th scope="row" style={{ whiteSpace: "nowrap" }}>
        {nodeLabel(node.name)}
      </th>
      <td>
        {cache ? <Badge tone={cache.role === "primary" ? "info" : "neutral"}>{cache.role}</Badge> : UNKNOWN}
        {cache?.share?.set && <span class="muted"> of set {cache.share.set}</span>}
      </td>
      <td>
        {cache ? <State cache={cache} /> : unreplicated}
        {cache?.problems?.map((problem) => (
          <small key={problem} class="text warn">{problem}</small>
        ))}
      </td>
      <td>
        {limit && used !== undefined ? (
          <Meter share={used / limit} label={`${bytes(used)} of ${bytes(limit)}`} />
        ) : (
          orUnknown(used, bytes)
        )}
      </td>
      <td class="number">{orUnknown(stats && keysOf(stats), count)}</td>
      <td class="number">{orUnknown(cache ? slotsOf(cache) : stats && ALL_SLOTS, count)}</td>
      <td class="number">{orUnknown(cache?.epoch, count)}</td>
      <td class="number">{orUnknown(cache?.offset, count)}</td>
      <td class="number">{cache?.role === "replica" ? count(cache.lag) : UNKNOWN}</td>
      <td class="number">{orUnknown(cache && stats?.replicaReads, count)}</td>
      <td class="number">{stats ? `${stats.placement?.keyShards ?? stats.shards.length} of ${stats.shards.length}` : UNKNOWN}</td>
    </tr>
  );
}

function SlowLog({ role }: { role: User["role"] }) {
  const query = useQuery<SlowCommands>("cache/slow-commands", { intervalMs: 5_000 });
  return (
    <Card title="Slow commands" aside={role ? role === "read" && "Arguments need the role write" : <SignInButton label="Sign in to see arguments" />}>
      <Loaded query={query}>
        {({ nodes }) => {
          const all = Object.entries(nodes).flatMap(([node, entries]) => (entries ?? []).map((entry) => ({ node, ...entry })));
          const latest = all.toSorted((one, other) => other.at - one.at).slice(0, MAX_SLOW_COMMANDS);
          return latest.length === 0 ? (
            <Empty title="No slow commands">
              A command is listed when it takes longer than <code>slowlog-log-slower-than</code>.
            </Empty>
          ) : (
            <Table columns={["Command", "Node", "Client", "#Duration", "#Time"]}>
              {latest.map((entry, index) => (
                <tr key={index}>
                  <td class="mono wrap">
                    <b>{entry.command}</b> {entry.arguments?.join(" ")}
                  </td>
                  <td>{nodeLabel(entry.node)}</td>
                  <td class="mono muted">{entry.client ?? UNKNOWN}</td>
                  <td class="number">{millis(entry.durationUs / 1_000)}</td>
                  <td class="number">
                    <Time at={entry.at * 1_000} />
                  </td>
                </tr>
              ))}
            </Table>
          );
        }}
      </Loaded>
    </Card>
  );
}

export function Cache({ cluster }: { cluster: Cluster }) {
  const { status, stats, history } = cluster;
  const primaries = primariesOf(status);
  const holders = keyHolders(stats, primaries);
  const total = (value: (stats: NodeStats) => number) => (holders.length > 0 ? sum(holders, value) : undefined);
  const rates = history.at(-1)?.rates;
  const lags = status.nodes.flatMap(({ cache }) => (cache?.role === "replica" ? cache.lag : []));
  const replicated = primaries?.length ? `Replicated. Primary: ${primaries.map(nodeLabel).join(", ")}.` : "Replicated. No primary responds.";
  return (
    <>
      <PageHeader title="Cache" subtitle={primaries ? replicated : "Not replicated: each node has its own keys."} />
      <div class="stats">
        <Stat label="Memory" value={orUnknown(total((node) => node.cache.usedBytes), bytes)} detail={primaries ? "on the primaries" : "of keys and values"} />
        <Stat label="Keys" value={orUnknown(total(keysOf), count)} detail={`${orUnknown(total((node) => node.cache.evicted), count)} evicted`} />
        <Stat label="Hit rate" value={orUnknown(rates?.hitRate, percent)} detail="in the last 10 seconds" />
        <Stat label="Replica lag" value={lags.length > 0 ? count(Math.max(...lags)) : UNKNOWN} detail="batches, at the slowest replica" />
      </div>
      <div class="grid">
        <Chart spec={COMMANDS} history={history} />
        <Chart spec={HIT_RATE} history={history} />
      </div>
      <Card title="Nodes">
        <Table columns={["Node", "Role", "State", "Memory", "#Keys", "#Slots", "#Epoch", "#Offset", "#Lag", "#Replica reads", "#Key shards"]}>
          {status.nodes.map((node) => (
            <NodeRow key={node.name} node={node} stats={stats.nodes[node.name]} />
          ))}
        </Table>
      </Card>
      <SlowLog role={cluster.user.role} />
    </>
  );
}
