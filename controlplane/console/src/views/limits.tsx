// Rate limits: their decisions, the most rejected keys, and what each limit guarantees.

import { useQuery } from "../api/poll";
import type { DocumentPage, Guarantee, NodeStats, RejectedBuckets } from "../api/types";
import { Badge, Card, Empty, Loaded, Meter, Notice, PageHeader, Pager, SearchBox, Table } from "../components/basics";
import { Chart, type ChartSpec } from "../components/chart";
import { SignInButton } from "../components/sign-in";
import { count, nodeLabel, rate, shortName, sum, UNKNOWN } from "../format";
import type { Cluster } from "../model/cluster";
import { Link, urlWith, useNumberParam, useParam, viewUrl, withQuery } from "../router";

const TOP_KEYS = 10;
const POLICIES_PER_PAGE = 20;

interface Policy {
  spec: {
    dryRun?: boolean;
    targetRefs?: { kind: string; name: string }[];
    limits?: { name: string; rate?: number; period?: string; burst?: number; algorithm?: string; scope?: string; key?: string[] }[];
  };
}

const DECISIONS: ChartSpec = {
  title: "Decisions",
  format: rate,
  series: [
    { label: "Admitted", tone: "good", value: (rates) => rates.admitted },
    { label: "Rejected", tone: "bad", value: (rates) => rates.rejected },
    { label: "Dry run", tone: "warn", value: (rates) => rates.dryRunRejected || null },
  ],
};

function TopKeys({ cluster }: { cluster: Cluster }) {
  const isSignedIn = cluster.user.role !== null;
  const top = useQuery<RejectedBuckets>(isSignedIn ? "limits/top" : undefined, { body: { count: TOP_KEYS } });
  return (
    <Card title="Most rejected keys" aside={`Estimates of ${nodeLabel(cluster.stats.node).toLowerCase()}`}>
      {isSignedIn ? (
        <Loaded query={top}>
          {({ items }) =>
            items.length === 0 ? (
              <Empty title="No recent rejections" />
            ) : (
              <Table columns={["Key", "Rejected"]}>
                {items.map(({ bucket, rejected }) => (
                  <tr key={bucket}>
                    <td class="mono wrap">{bucket}</td>
                    <td>
                      <Meter share={rejected / (items[0]?.rejected ?? 1)} label={count(rejected)} tone="bad" />
                    </td>
                  </tr>
                ))}
              </Table>
            )
          }
        </Loaded>
      ) : (
        <Empty title="Keys can hold secrets, so they need a token">
          <SignInButton label="Sign in to see keys" />
        </Empty>
      )}
    </Card>
  );
}

function GuaranteeCard({ limit }: { limit: string }) {
  const query = useQuery<Guarantee>(withQuery("limits/explain", { name: limit }), { intervalMs: 10_000 });
  return (
    <Card title={`Guarantee of ${limit}`} aside="For each key">
      <Loaded query={query}>
        {(guarantee) => (
          <dl>
            <dt>Settings</dt>
            <dd>{guarantee.summary}</dd>
            <dt>Normal operation</dt>
            <dd>{guarantee.normal}</dd>
            <dt>Loss of a node</dt>
            <dd>{guarantee.nodeLoss}</dd>
            <dt>Network partition</dt>
            <dd>{guarantee.partition}</dd>
            {guarantee.notes.length > 0 && <dt>Notes</dt>}
            {guarantee.notes.map((note) => (
              <dd key={note}>{note}</dd>
            ))}
          </dl>
        )}
      </Loaded>
    </Card>
  );
}

function Decisions({ limit, cluster }: { limit: string; cluster: Cluster }) {
  const nodes = Object.values(cluster.stats.nodes).flatMap((stats) => stats?.eachLimit?.[limit] ?? []);
  const total = (value: (node: NodeStats["limits"]) => number) => (nodes.length > 0 ? count(sum(nodes, value)) : UNKNOWN);
  return (
    <>
      <td class="number">{total((node) => node.admitted)}</td>
      <td class="number">{total((node) => node.rejected + node.dryRunRejected)}</td>
    </>
  );
}

function PolicyRows({ item, selected, cluster }: { item: DocumentPage<Policy>["items"][number]; selected?: string; cluster: Cluster }) {
  const { dryRun, targetRefs = [], limits = [] } = item.document.spec;
  const policy = `${item.namespace}/${item.name}`;
  return limits.map((limit) => (
    <tr key={limit.name} class={limit.name === selected ? "selected" : undefined}>
      <th scope="row">
        <Link to={urlWith({ limit: limit.name })}>{limit.name}</Link> {dryRun && <Badge tone="warn">dry run</Badge>}
      </th>
      <td>
        {limit.rate} {limit.algorithm === "concurrency" ? "at a time" : `per ${limit.period ?? "1s"}`}
        {limit.burst !== undefined && `, burst ${limit.burst}`}
      </td>
      <td>{limit.algorithm ?? "tokenBucket"}</td>
      <td>
        <Badge tone={limit.scope === "cluster" ? "info" : "neutral"}>{limit.scope ?? "node"}</Badge>
      </td>
      <td class="mono wrap">{limit.key?.join(", ") || UNKNOWN}</td>
      <td class="wrap">{targetRefs.map(({ kind, name }) => `${kind} ${name}`).join(", ") || UNKNOWN}</td>
      <td>
        <Link to={viewUrl("configuration", { kind: item.kind, q: policy })}>{shortName(policy)}</Link>
      </td>
      <Decisions limit={limit.name} cluster={cluster} />
    </tr>
  ));
}

export function Limits({ cluster }: { cluster: Cluster }) {
  const [q, offset] = [useParam("q"), useNumberParam("offset")];
  const path = withQuery("documents/search", { kind: "RateLimitPolicy", q, offset, limit: POLICIES_PER_PAGE });
  const page = useQuery<DocumentPage<Policy>>(path, { intervalMs: 10_000 });
  const selected = useParam("limit") || page.data?.items[0]?.document.spec.limits?.[0]?.name;
  const totals = Object.values(cluster.stats.nodes).flatMap((stats) => stats?.limits ?? []);
  const missing = Object.keys(cluster.stats.nodes).filter((node) => !cluster.stats.nodes[node]);
  const [admitted, rejected] = [sum(totals, (node) => node.admitted), sum(totals, (node) => node.rejected)];
  return (
    <>
      <PageHeader title="Limits" subtitle={`${count(admitted)} requests admitted and ${count(rejected)} rejected since the nodes started.`}>
        <SearchBox label="Search policies" />
      </PageHeader>
      {missing.length > 0 && <Notice tone="warn">The numbers are too low. No response from: {missing.map(nodeLabel).join(", ")}.</Notice>}
      <div class="grid">
        <Chart spec={DECISIONS} history={cluster.history} />
        <TopKeys cluster={cluster} />
      </div>
      <Card title="Rate limits">
        <Loaded query={page}>
          {({ total, items }) => {
            if (total === 0 && q) return <Empty title="No policy matches the search" />;
            return total === 0 ? (
              <Empty title="No rate limits yet">
                <code>corelane explain RateLimitPolicy</code> shows an example.
              </Empty>
            ) : (
              <>
                <Table columns={["Limit", "Rate", "Algorithm", "Scope", "Key", "Targets", "Policy", "#Admitted", "#Rejected"]}>
                  {items.map((item) => (
                    <PolicyRows key={`${item.namespace}/${item.name}`} item={item} selected={selected} cluster={cluster} />
                  ))}
                </Table>
                <Pager total={total} size={POLICIES_PER_PAGE} />
              </>
            );
          }}
        </Loaded>
      </Card>
      {selected && <GuaranteeCard key={selected} limit={selected} />}
    </>
  );
}
