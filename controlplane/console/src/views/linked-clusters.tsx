// The RemoteClusters, and the standby pairing with one of them.

import type { NodeStatus, Pairing } from "../api/types";
import { Badge, Card, Table } from "../components/basics";
import { millis, orUnknown, UNKNOWN } from "../format";

/** The other cluster's role, for each role of this one. */
const PEER_ROLES = { source: "standby", sealed: "taking over", standby: "source" };

function lag(pairing?: Pairing) {
  if (pairing?.resyncPercent !== undefined) return `full resync, ${pairing.resyncPercent} %`;
  return orUnknown(pairing?.lagMs, millis);
}

export function LinkedClusters({ nodes }: { nodes: NodeStatus[] }) {
  const clusters = nodes.flatMap((node) => node.linkedClusters ?? []);
  if (clusters.length === 0) return null;
  const pairings = nodes.flatMap((node) => node.cache?.pairing ?? []);
  const known = pairings.find((pairing) => pairing.lagMs !== undefined) ?? pairings[0];
  return (
    <Card title="Linked clusters">
      <Table columns={["Cluster", "State", "Shares", "Its cache", "#Generation", "#Lag"]}>
        {clusters.map(({ name, trustDomain, share, error }) => {
          const pairing = known?.peer === name ? known : undefined;
          return (
            <tr key={name}>
              <th scope="row">
                {name} <span class="muted mono">{trustDomain}</span>
              </th>
              <td title={error}>{error ? <Badge tone="bad">Down</Badge> : <Badge tone="good">Up</Badge>}</td>
              <td>{["services", ...share].join(", ")}</td>
              <td>{pairing ? <Badge tone="info">{PEER_ROLES[pairing.role]}</Badge> : UNKNOWN}</td>
              <td class="number">{pairing?.generation ?? UNKNOWN}</td>
              <td class="number">{lag(pairing)}</td>
            </tr>
          );
        })}
      </Table>
    </Card>
  );
}
