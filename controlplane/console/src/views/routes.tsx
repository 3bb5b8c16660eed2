// The routing table of the node, with the health of its backends and the expiry of certificates.

import { useQuery } from "../api/poll";
import type { Backend, Endpoint, Route, RoutePage } from "../api/types";
import { Badge, Card, Empty, Loaded, PageHeader, Pager, SearchBox, Table, Time } from "../components/basics";
import { count, nodeLabel, percent, plural, shortName, sum, UNKNOWN } from "../format";
import type { Cluster } from "../model/cluster";
import { certificateTone } from "../model/problems";
import { Link, useNumberParam, useParam, viewUrl, withQuery } from "../router";
import { ProxyStats, Traffic } from "./route-traffic";

const MAX_ENDPOINTS = 4;
const MAX_CERTIFICATES = 20;
const CERTIFICATE_STATES = { good: "Valid", warn: "Expires soon", bad: "Invalid" };

function faultOf(endpoint: Endpoint): string | undefined {
  if (endpoint.failedCheck) return `fails its health check: ${endpoint.failedCheck}`;
  return endpoint.state === "ejected" ? `ejected: ${endpoint.failure ?? "requests have failed"}` : undefined;
}

function Endpoints({ endpoints }: { endpoints: Endpoint[] }) {
  const failing = endpoints.filter(faultOf);
  const ready = endpoints.filter((endpoint) => !faultOf(endpoint));
  if (endpoints.length === 0) return <Badge tone="bad">No endpoints</Badge>;
  const partly = ready.length > 0 ? "warn" : "bad";
  return (
    <div class="endpoints">
      <Badge tone={failing.length > 0 ? partly : "good"}>
        {ready.length} of {endpoints.length} ready
      </Badge>
      <div>
        {[...failing, ...ready].slice(0, MAX_ENDPOINTS).map((endpoint) => (
          <div key={endpoint.address}>
            <span class="mono muted">{endpoint.address}</span> <span class="text bad">{faultOf(endpoint)}</span>
          </div>
        ))}
        {endpoints.length > MAX_ENDPOINTS && <div class="muted">and {count(endpoints.length - MAX_ENDPOINTS)} more</div>}
      </div>
    </div>
  );
}

function Match({ route }: { route: Route }) {
  const target = (route.host === "*" ? "" : route.host) + (route.protocol === "tcp" ? "" : route.path);
  const conditions = [
    route.listener ?? "port is closed",
    route.protocol === "tcp" ? "TCP" : route.pathType,
    route.method,
    ...route.headers.map(({ name, value }) => `${name}: ${value}`),
    ...route.queryParams.map(({ name, value }) => `?${name}=${value}`),
  ];
  return (
    <>
      <span class="mono">{target || "all connections"}</span>
      <small class="muted">{conditions.filter(Boolean).join(" · ")}</small>
    </>
  );
}

function BackendCells({ backend, share, page }: { backend: Backend; share?: number; page: RoutePage }) {
  const isOpen = page.circuitBreakers[backend.name ?? ""];
  const limit = page.adaptiveLimits[backend.name ?? ""];
  return (
    <>
      <td>
        {backend.name ? shortName(backend.name) : <Badge tone="bad">Missing</Badge>}
        {share !== undefined && <small class="muted">{percent(share)} of requests</small>}
      </td>
      <td>
        <Endpoints endpoints={backend.endpoints} />
      </td>
      <td>
        {isOpen === undefined && limit === undefined && UNKNOWN}
        {isOpen !== undefined && <Badge tone={isOpen ? "bad" : "good"}>{isOpen ? "Open" : "Closed"}</Badge>}
        {limit !== undefined && <small class="muted">Adaptive limit: {limit === null ? "not needed" : `${count(limit)} requests`}</small>}
      </td>
    </>
  );
}

function WithoutBackend({ job }: { job?: string }) {
  if (!job) return <td colSpan={3} class="muted">No backend</td>;
  return (
    <td colSpan={3}>
      <span>
        Tasks of <Link to={viewUrl(`jobs/${shortName(job)}`)}>{shortName(job)}</Link>
      </span>
    </td>
  );
}

function RouteRows({ route, page }: { route: Route; page: RoutePage }) {
  const { backends } = route;
  const totalWeight = sum(backends, (backend) => backend.weight) || 1;
  const [first, ...others] = backends.map((backend, index) => (
    <BackendCells key={index} backend={backend} share={backends.length > 1 ? backend.weight / totalWeight : undefined} page={page} />
  ));
  const rowSpan = others.length + 1;
  return (
    <>
      <tr>
        <th scope="row" rowSpan={rowSpan}>
          <Link to={viewUrl("configuration", { q: route.route })}>{shortName(route.route)}</Link>
        </th>
        <td rowSpan={rowSpan}>
          <Match route={route} />
        </td>
        {first ?? <WithoutBackend job={route.job} />}
        <td rowSpan={rowSpan}>
          {route.limits.length === 0 && UNKNOWN}
          {route.limits.map((limit) => (
            <div key={limit}>
              <Link to={viewUrl("limits", { limit })}>{limit}</Link>
            </div>
          ))}
        </td>
      </tr>
      {others.map((cells, index) => (
        <tr key={index} class="continued">{cells}</tr>
      ))}
    </>
  );
}

function Certificates({ cluster }: { cluster: Cluster }) {
  const own = Object.entries(cluster.stats.nodes[cluster.stats.node]?.certificates ?? {});
  const ofNodes = cluster.status.nodes.flatMap(({ name, certifiedUntilMs }) =>
    certifiedUntilMs ? [{ name: `${nodeLabel(name)}, peer port`, atMs: certifiedUntilMs, isRenewed: true }] : [],
  );
  const all = [...own.map(([name, at]) => ({ name, atMs: at * 1_000, isRenewed: false })), ...ofNodes];
  const shown = all.toSorted((one, other) => one.atMs - other.atMs).slice(0, MAX_CERTIFICATES);
  return (
    <Card title="Certificates" aside={all.length > shown.length && `The first ${shown.length} of ${count(all.length)} to expire`}>
      {all.length === 0 ? (
        <Empty title="No certificates">
          Add one with <code>--tls-cert</code>, or with a Secret for a Gateway's listener.
        </Empty>
      ) : (
        <Table columns={["Certificate", "State", "Renewal", "#Expiry"]}>
          {shown.map(({ name, atMs, isRenewed }) => {
            const tone = isRenewed && atMs > cluster.updatedAtMs ? "good" : certificateTone(atMs);
            return (
              <tr key={name}>
                <th scope="row">{name}</th>
                <td>
                  <Badge tone={tone}>{CERTIFICATE_STATES[tone]}</Badge>
                </td>
                <td class="muted">{isRenewed ? "automatic" : "external"}</td>
                <td class="number">
                  <Time at={atMs || null} />
                </td>
              </tr>
            );
          })}
        </Table>
      )}
    </Card>
  );
}

export function Routes({ cluster }: { cluster: Cluster }) {
  const [q, offset] = [useParam("q"), useNumberParam("offset")];
  const page = useQuery<RoutePage>(withQuery("routes", { q, offset }));
  const summary = page.data && (
    <>
      {page.data.unhealthy > 0 && <Badge tone="bad">{count(page.data.unhealthy)} unhealthy</Badge>}
      {plural(page.data.total, "route")}
    </>
  );
  return (
    <>
      <PageHeader title="Routes" subtitle={`As ${nodeLabel(cluster.stats.node).toLowerCase()} serves them. Unhealthy routes come first.`}>
        <SearchBox label="Search host, path or backend" />
      </PageHeader>
      <Traffic />
      <Card title="Routing table" aside={summary}>
        <Loaded query={page}>
          {(routePage) => {
            const { total, routes } = routePage;
            if (total === 0 && q) return <Empty title="No route matches the search" />;
            return total === 0 ? (
              <Empty title="No routes yet">
                Add an HTTPRoute with <code>corelane apply -f FILE</code>, or start the node with <code>--proxy URL</code>.
              </Empty>
            ) : (
              <>
                <Table columns={["Route", "Match", "Backend", "Endpoints", "Breaker", "Limits"]}>
                  {routes.map((route, index) => (
                    <RouteRows key={index} route={route} page={routePage} />
                  ))}
                </Table>
                <Pager total={total} />
              </>
            );
          }}
        </Loaded>
      </Card>
      <ProxyStats cluster={cluster} />
      <Certificates cluster={cluster} />
    </>
  );
}
