// The revisions of the configuration, their differences, and the rollback.

import { useState } from "preact/hooks";
import { request } from "../api/client";
import { useQuery } from "../api/poll";
import type { Revision, Written } from "../api/types";
import { ActionButton, perform } from "../components/actions";
import { Badge, Card, Empty, Loaded, Notice, Pager, Table, Time } from "../components/basics";
import { Dialog } from "../components/dialog";
import { Diff, documentName } from "../components/documents";
import { plural } from "../format";
import { Link, navigate, urlWith, useNumberParam, viewUrl, withQuery } from "../router";

const REVISIONS_PER_PAGE = 15;
const MAX_PREVIEWED = 50;

/** Shows a dry run, and rolls back after a confirmation. */
function RollbackDialog({ revision, onClose }: { revision: number; onClose: () => void }) {
  const preview = useQuery<Written>("rollback", { body: { revision, dryRun: true }, intervalMs: 0 });
  const changes = preview.data?.documents.filter((change) => change.action !== "unchanged") ?? [];
  const submit = () => {
    const expectedRevision = preview.data?.revision;
    onClose();
    void perform(async () => {
      const written = await request<Written>("rollback", { body: { revision, expectedRevision } });
      navigate(viewUrl("configuration/history"));
      return `Rolled back to revision ${revision}. The new revision is ${written.revision}.`;
    });
  };
  return (
    <Dialog title={`Roll back to revision ${revision}`} submitLabel="Roll back" canSubmit={changes.length > 0} wide onSubmit={submit} onClose={onClose}>
      <Loaded query={preview}>
        {({ warnings, rebalancing = [] }) => (
          <>
            <p>{changes.length > 0 ? `This changes ${plural(changes.length, "document")} on all nodes.` : "The documents are already the same."}</p>
            {[...warnings.map((warning) => warning.text), ...rebalancing].slice(0, MAX_PREVIEWED).map((text) => (
              <Notice key={text} tone="warn">
                {text}
              </Notice>
            ))}
            {changes.slice(0, MAX_PREVIEWED).map((change) => (
              <Diff key={documentName(change)} change={change} />
            ))}
            {changes.length > MAX_PREVIEWED && <p class="muted">Only the first {MAX_PREVIEWED} are shown.</p>}
          </>
        )}
      </Loaded>
    </Dialog>
  );
}

function Changes({ revision, canRollBack }: { revision: number; canRollBack: boolean }) {
  const [isConfirming, setConfirming] = useState(false);
  const diff = useQuery<Revision>(withQuery("revisions/diff", { revision }), { intervalMs: 0 });
  const rollback = canRollBack && diff.data && <ActionButton label={`Roll back to revision ${revision}`} onAction={() => setConfirming(true)} />;
  return (
    <Card title={`Changes of revision ${revision}`} aside={rollback}>
      <Loaded query={diff}>
        {({ changes, truncated }) => (
          <>
            {changes.map((change) => (
              <Diff key={documentName(change)} change={change} />
            ))}
            {truncated && <footer class="muted">Only the first {changes.length} documents are shown.</footer>}
          </>
        )}
      </Loaded>
      {isConfirming && <RollbackDialog revision={revision} onClose={() => setConfirming(false)} />}
    </Card>
  );
}

function summaryOf({ changes, truncated }: Revision): string {
  const [first] = changes;
  if (!first) return "no documents";
  return changes.length > 1 || truncated ? `${documentName(first)} and others` : `${documentName(first)} ${first.action}`;
}

export function History({ canRollBack }: { canRollBack: boolean }) {
  const query = useQuery<{ revisions: Revision[] }>("revisions");
  const offset = useNumberParam("offset");
  const latest = query.data?.revisions[0]?.revision;
  const selected = useNumberParam("revision") || latest;
  return (
    <div class={selected ? "grid top" : undefined}>
      <Card title="Revisions">
        <Loaded query={query}>
          {({ revisions }) =>
            revisions.length === 0 ? (
              <Empty title="No revisions yet">
                Each <code>corelane apply</code> that changes a document makes one.
              </Empty>
            ) : (
              <>
                <Table columns={["Revision", "Change", "#Time"]} isWide>
                  {revisions.slice(offset, offset + REVISIONS_PER_PAGE).map((entry) => (
                    <tr key={entry.revision} class={entry.revision === selected ? "selected" : undefined}>
                      <th scope="row" class="nowrap">
                        <Link to={urlWith({ revision: entry.revision })}>Revision {entry.revision}</Link>{" "}
                        {entry.revision === latest && <Badge tone="info">current</Badge>}
                      </th>
                      <td class="wrap">
                        {summaryOf(entry)}
                        <small class="muted">
                          {entry.what} by {entry.by}
                        </small>
                      </td>
                      <td class="number">
                        <Time at={entry.atMs} />
                      </td>
                    </tr>
                  ))}
                </Table>
                <Pager total={revisions.length} size={REVISIONS_PER_PAGE} />
              </>
            )
          }
        </Loaded>
      </Card>
      {selected && <Changes key={selected} revision={selected} canRollBack={canRollBack && selected !== latest} />}
    </div>
  );
}
