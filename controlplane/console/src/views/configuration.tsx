// The documents of the configuration.

import { useQuery } from "../api/poll";
import type { DocumentKey, DocumentPage } from "../api/types";
import { Card, Empty, Loaded, Notice, PageHeader, Pager, SearchBox, Table } from "../components/basics";
import { documentName, Yaml } from "../components/documents";
import { count, shortName, sum, UNKNOWN } from "../format";
import type { Cluster } from "../model/cluster";
import { Link, navigate, urlWith, useNumberParam, useParam, useSegments, viewUrl, withQuery } from "../router";
import { History } from "./history";

const DOCUMENTS_PER_PAGE = 20;

const idOf = ({ kind, namespace, name }: DocumentKey) => `${kind}/${namespace}/${name}`;

function KindFilter({ kinds }: { kinds: DocumentPage["kinds"] }) {
  const kind = useParam("kind");
  const options = Object.entries(kind ? { [kind]: 0, ...kinds } : kinds);
  return (
    <select aria-label="Kind" value={kind} onChange={(event) => navigate(urlWith({ kind: event.currentTarget.value, offset: undefined }))}>
      <option value="">All kinds ({count(sum(options, ([, number]) => number))})</option>
      {options.map(([name, number]) => (
        <option key={name} value={name}>
          {name} ({count(number)})
        </option>
      ))}
    </select>
  );
}

function Documents() {
  const [q, kind, offset, wanted] = [useParam("q"), useParam("kind"), useNumberParam("offset"), useParam("document")];
  const path = withQuery("documents/search", { q, kind, offset, limit: DOCUMENTS_PER_PAGE });
  const page = useQuery<DocumentPage>(path, { intervalMs: 5_000 });
  const selected = page.data?.items.find((item) => idOf(item) === wanted) ?? page.data?.items[0];
  return (
    <div class={selected && "grid top"}>
      <Card title="Documents" aside={page.data && <KindFilter kinds={page.data.kinds} />}>
        <Loaded query={page}>
          {({ total, items }) => {
            if (total === 0 && (q || kind)) return <Empty title="No document matches the search" />;
            return total === 0 ? (
              <Empty title="No documents yet">
                Add some with <code>corelane apply -f FILE</code>.
              </Empty>
            ) : (
              <>
                <Table columns={["Name", "Kind", "#Revision"]}>
                  {items.map((item) => (
                    <tr key={idOf(item)} class={item === selected ? "selected" : undefined}>
                      <th scope="row" class="wrap">
                        <Link to={urlWith({ document: idOf(item) })}>{shortName(`${item.namespace}/${item.name}`)}</Link>
                      </th>
                      <td>{item.kind}</td>
                      <td class="number">
                        {item.revision ? <Link to={viewUrl("configuration/history", { revision: item.revision })}>{item.revision}</Link> : UNKNOWN}
                      </td>
                    </tr>
                  ))}
                </Table>
                <Pager total={total} size={DOCUMENTS_PER_PAGE} />
              </>
            );
          }}
        </Loaded>
      </Card>
      {selected && (
        <Card title={documentName(selected)} aside="Secrets are masked">
          <Yaml document={selected.document} />
        </Card>
      )}
    </div>
  );
}

export function Configuration({ cluster }: { cluster: Cluster }) {
  const isHistory = useSegments()[1] === "history";
  const { revision, readOnly, nodes } = cluster.status;
  const serving = nodes.filter((node) => node.serves >= revision).length;
  return (
    <>
      <PageHeader title="Configuration" subtitle={readOnly ? "From files and flags." : `Revision ${revision}, served by ${serving} of ${nodes.length}.`}>
        {!isHistory && <SearchBox label="Search documents" />}
      </PageHeader>
      <nav class="tabs" aria-label="Configuration">
        <Link to={viewUrl("configuration")} current={!isHistory}>
          Documents
        </Link>
        <Link to={viewUrl("configuration/history")} current={isHistory}>
          History
        </Link>
      </nav>
      {readOnly && <Notice tone="neutral">{readOnly}</Notice>}
      {isHistory ? <History canRollBack={!readOnly} /> : <Documents />}
    </>
  );
}
