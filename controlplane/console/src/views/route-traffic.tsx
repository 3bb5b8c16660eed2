// The traffic of each route on all nodes, and the counts of the response cache and of authentication.

import { useQuery } from "../api/poll";
import type { NodeStats, RouteTraffic, RouteTrafficPage } from "../api/types";
import { Badge, Card, Empty, Loaded, Stat, Table } from "../components/basics";
import { bytes, count, millis, orUnknown, percent, plural, rate, shortName, sum, UNKNOWN } from "../format";
import type { Cluster } from "../model/cluster";
import { type Bucket, quantile } from "../model/rates";
import { Link, useParam, viewUrl, withQuery } from "../router";

const ROWS = 10;
const BAD_ERROR_SHARE = 0.1;
const REJECTED_CREDENTIALS = ["no_credentials", "bad_credentials", "auth_denied"];
const FAILED_VERIFICATIONS = ["auth_busy", "no_issuer_keys", "auth_unavailable"];

function latency({ latency: counts }: RouteTraffic, bounds: number[], fraction: number): string {
  const bound = quantile(counts.map((requests, index): Bucket => [bounds[index] ?? Infinity, requests]), fraction);
  return bound === Infinity ? `> ${millis(bounds.at(-1) ?? 0)}` : orUnknown(bound, (ms) => `≤ ${millis(ms)}`);
}

function TrafficRow({ traffic, bounds }: { traffic: RouteTraffic; bounds: number[] }) {
  const { route, requests, errors, clientErrors, cacheHits, cacheLookups } = traffic;
  return (
    <tr>
      <th scope="row">
        <Link to={viewUrl("tap", { route: shortName(route) })}>{shortName(route)}</Link>
      </th>
      <td class="number">{rate(requests)}</td>
      <td class="number">{errors > 0 ? <Badge tone={errors >= BAD_ERROR_SHARE * requests ? "bad" : "warn"}>{percent(errors / requests)}</Badge> : "0%"}</td>
      <td class="number">{percent(clientErrors / requests)}</td>
      <td class="number">{latency(traffic, bounds, 0.5)}</td>
      <td class="number">{latency(traffic, bounds, 0.99)}</td>
      <td class="number">{cacheLookups > 0 ? percent(cacheHits / cacheLookups) : UNKNOWN}</td>
    </tr>
  );
}

export function Traffic() {
  const query = useQuery<RouteTrafficPage>(withQuery("routes/traffic", { q: useParam("q"), limit: ROWS }));
  const total = query.data?.total ?? 0;
  const scope = total > ROWS ? `The ${ROWS} of ${plural(total, "route")} with the most errors and requests` : "All nodes";
  return (
    <Card title="Traffic" aside={`${scope}, last 10 seconds`}>
      <Loaded query={query}>
        {({ routes, latencyBoundsMs }) =>
          routes.length === 0 ? (
            <Empty title="No recent requests" />
          ) : (
            <Table columns={["Route", "#Requests", "#5xx", "#4xx", "#p50", "#p99", "#Cache hits"]}>
              {routes.map((traffic) => (
                <TrafficRow key={traffic.route} traffic={traffic} bounds={latencyBoundsMs} />
              ))}
            </Table>
          )
        }
      </Loaded>
    </Card>
  );
}

export function ProxyStats({ cluster }: { cluster: Cluster }) {
  const total = (value: (stats: NodeStats) => number | undefined) => sum(Object.values(cluster.stats.nodes), (stats) => (stats && value(stats)) ?? 0);
  const errors = (causes: string[]) => count(sum(causes, (cause) => total((stats) => stats.proxyErrors?.[cause])));
  return (
    <div class="stats">
      <Stat label="Response cache" value={bytes(total((stats) => stats.responseCache?.usedBytes))} detail={`of ${bytes(total((stats) => stats.responseCache?.limitBytes))} on all nodes`} />
      <Stat label="Rejected credentials" value={errors(REJECTED_CREDENTIALS)} detail="since the nodes started" />
      <Stat label="Failed verifications" value={errors(FAILED_VERIFICATIONS)} detail="issuer or auth service unavailable" />
      <Stat label="Denied requests" value={errors(["denied"])} detail="by access policies" />
    </div>
  );
}
