// The service mesh as a graph, with the traffic on its edges.

import { useQuery } from "../api/poll";
import type { Edge, EdgeList, InstanceList } from "../api/types";
import { Card, Empty, Loaded, Notice, PAGE_SIZE, PageHeader, Pager, SearchBox, Table, type Tone } from "../components/basics";
import { Graph, type GraphEdge, type GraphNode } from "../components/graph";
import { count, millis, nodeLabel, percent, rate, shortName, UNKNOWN } from "../format";
import { type Bucket, quantile } from "../model/rates";
import { useNumberParam, useParam, viewUrl } from "../router";

/** The identity of the nodes' own routes. */
const GATEWAY = "corelane/gateway";
/** A larger graph is unreadable. The search selects a part of it. */
const MAX_GRAPH_EDGES = 60;
const MAX_IDLE_SERVICES = 12;

/** Ready and all instances by the short name of their service. */
type Instances = Map<string, { ready: number; all: number }>;

const label = (service: string) => (service === GATEWAY ? "Gateway" : shortName(service));
const errorShare = (edge: Edge) => (edge.requests > 0 ? edge.errors / edge.requests : 0);

function edgeTone(edge: Edge): Tone {
  if (errorShare(edge) >= 0.1) return "bad";
  return errorShare(edge) >= 0.01 ? "warn" : "neutral";
}

/** The buckets are coarse, so this shows the bound of a quantile instead of an estimate. */
function latency(edge: Edge, bounds: number[], fraction: number): string {
  const bound = quantile(edge.latency.map((requests, n): Bucket => [bounds[n] ?? Infinity, requests]), fraction);
  if (bound === null) return UNKNOWN;
  return bound === Infinity ? `> ${millis(bounds.at(-1) ?? 0)}` : `≤ ${millis(bound)}`;
}

function countInstances({ items }: InstanceList): Instances {
  const instances: Instances = new Map();
  for (const { service, ready } of items) {
    const known = instances.get(service) ?? { ready: 0, all: 0 };
    instances.set(service, { ready: known.ready + Number(ready), all: known.all + 1 });
  }
  return instances;
}

function serviceNode(name: string, instances: Instances, search: string): GraphNode {
  const selected = name === search;
  const node = { id: name, title: label(name), selected, link: viewUrl("services", { q: selected ? "" : name }) };
  const counts = instances.get(name);
  if (name === GATEWAY) return { ...node, tone: "info", detail: "routes of the nodes" };
  if (!counts) return { ...node, tone: "neutral", detail: "no sidecars" };
  const partly = counts.ready > 0 ? "warn" : "bad";
  return { ...node, tone: counts.ready === counts.all ? "good" : partly, detail: `${counts.ready} of ${counts.all} ready` };
}

function Mesh({ list, instances, search }: { list: EdgeList; instances: Instances; search: string }) {
  const offset = useNumberParam("offset");
  const bounds = list.latencyBoundsMs;
  const matches = (service: string) => shortName(service).includes(search);
  const matching = list.edges.filter((edge) => matches(edge.source) || matches(edge.destination));
  // Sorted by name, so that changing rates do not move anything.
  const byName = (edges: Edge[]) => edges.toSorted((a, b) => a.source.localeCompare(b.source) || a.destination.localeCompare(b.destination));
  const edges = byName(matching.slice(0, MAX_GRAPH_EDGES)).map(
    (edge): GraphEdge => ({
      from: shortName(edge.source),
      to: shortName(edge.destination),
      tone: edgeTone(edge),
      label: [`${rate(edge.requests)} · ${percent(errorShare(edge))} err`, `p99 ${latency(edge, bounds, 0.99)}`],
    }),
  );
  const connected = new Set(edges.flatMap(({ from, to }) => [from, to]));
  const idle = [...instances.keys()].filter((name) => matches(name) && !connected.has(name));
  const nodes = [...connected, ...idle.slice(0, MAX_IDLE_SERVICES)].map((name) => serviceNode(name, instances, search));
  const isPartial = edges.length < matching.length || idle.length > MAX_IDLE_SERVICES;
  if (nodes.length === 0) {
    return (
      <Card title="Service graph">
        {search ? (
          <Empty title="No service matches the search" />
        ) : (
          <Empty title="No services yet">
            A service appears when a route sends it requests, or when <code>corelane sidecar</code> registers it.
          </Empty>
        )}
      </Card>
    );
  }
  return (
    <>
      <Card title="Service graph" aside={isPartial ? "Only the busiest part is drawn; search for more" : "Select a service to see only its neighbours"}>
        <Graph label="Services and their calls" nodes={nodes} edges={edges} />
      </Card>
      {matching.length > 0 && (
        <Card title="Calls" aside={count(matching.length)}>
          <Table columns={["Caller", "Callee", "#Requests", "#Errors", "#p50", "#p99"]}>
            {byName(matching)
              .slice(offset, offset + PAGE_SIZE)
              .map((edge) => (
                <tr key={`${edge.source} ${edge.destination}`}>
                  <th scope="row">{label(edge.source)}</th>
                  <td>{label(edge.destination)}</td>
                  <td class="number">{rate(edge.requests)}</td>
                  <td class={`number text ${edgeTone(edge)}`}>{percent(errorShare(edge))}</td>
                  <td class="number">{latency(edge, bounds, 0.5)}</td>
                  <td class="number">{latency(edge, bounds, 0.99)}</td>
                </tr>
              ))}
          </Table>
          <Pager total={matching.length} />
        </Card>
      )}
    </>
  );
}

export function Services() {
  const search = useParam("q").trim().toLowerCase();
  const edges = useQuery<EdgeList>("edges");
  const instances = useQuery<InstanceList>("instances", { intervalMs: 5_000 });
  const missing = edges.data?.missingNodes ?? [];
  return (
    <>
      <PageHeader title="Services" subtitle="HTTP and gRPC calls of the last 15 seconds, as the callers measure them.">
        <SearchBox label="Search services" />
      </PageHeader>
      {missing.length > 0 && <Notice tone="warn">Rates may be too low. No response from: {missing.map(nodeLabel).join(", ")}.</Notice>}
      <Loaded query={edges}>
        {(list) => <Loaded query={instances}>{(all) => <Mesh list={list} instances={countInstances(all)} search={search} />}</Loaded>}
      </Loaded>
    </>
  );
}
