// The memory, descriptors and disk space that the systems of each node use.

import type { Budget } from "../api/types";
import { Badge, Card, Meter, Table } from "../components/basics";
import { bytes, count, nodeLabel, orUnknown, percent, UNKNOWN } from "../format";

/** From this share of its limit, a consumer is highlighted. */
const HIGH_USE = 0.9;

interface NodeBudget {
  node: string;
  budget: Budget;
}

const share = ({ used, limit }: Budget): number => (limit ? used / limit : 0);

/** Positive if `a` is nearer to its end than `b`. */
function compare(a: Budget, b: Budget): number {
  return a.recentlyRefused - b.recentlyRefused || share(a) - share(b) || a.used - b.used;
}

/** For each consumer, the node on which it is nearest to its end. */
function tightest(byNode: Record<string, Budget[]>): NodeBudget[] {
  const rows = new Map<string, NodeBudget>();
  for (const [node, budgets] of Object.entries(byNode)) {
    for (const budget of budgets) {
      const key = `${budget.resource}/${budget.consumer}`;
      const other = rows.get(key);
      if (!other || compare(budget, other.budget) > 0) rows.set(key, { node, budget });
    }
  }
  return [...rows.values()];
}

function BudgetRow({ node, budget }: NodeBudget) {
  const { resource, consumer, used, limit, refusedTotal, recentlyRefused } = budget;
  const format = resource === "descriptors" ? count : bytes;
  const refused = orUnknown(refusedTotal, count);
  return (
    <tr>
      <th scope="row">{resource}</th>
      <td>{consumer === "all" ? "total" : consumer.replaceAll("_", " ")}</td>
      <td>{nodeLabel(node)}</td>
      <td>{limit === undefined ? UNKNOWN : <Meter share={share(budget)} label={percent(share(budget))} tone={share(budget) >= HIGH_USE ? "warn" : "info"} />}</td>
      <td class="number">{format(used)}</td>
      <td class="number">{orUnknown(limit, format)}</td>
      <td class="number">{recentlyRefused > 0 ? <Badge tone="bad">{refused}</Badge> : refused}</td>
    </tr>
  );
}

export function Budgets({ byNode }: { byNode: Record<string, Budget[]> }) {
  const rows = tightest(byNode).filter(({ budget }) => budget.used > 0 || budget.refusedTotal);
  if (rows.length === 0) return null;
  return (
    <Card title="Budgets" aside={Object.keys(byNode).length > 1 && "Each consumer on its fullest node"}>
      <Table columns={["Resource", "Consumer", "Node", "Share", "#Used", "#Limit", "#Refused"]}>
        {rows.map((row) => (
          <BudgetRow key={`${row.budget.resource}/${row.budget.consumer}`} {...row} />
        ))}
      </Table>
    </Card>
  );
}
