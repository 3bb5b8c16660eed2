// The key browser: keys by pattern, the largest and the hottest keys, and the start of a value.

import { useEffect, useState } from "preact/hooks";
import { type ApiError, request, token } from "../api/client";
import { POLL_INTERVAL_MS, repeat, useQuery } from "../api/poll";
import type { KeyEntry, KeyPage, KeyValue, TapReport } from "../api/types";
import { Badge, Card, Empty, Loaded, Meter, PageHeader, SearchBox, Table, Tabs, Time } from "../components/basics";
import { SignInButton } from "../components/sign-in";
import { bytes, nodeLabel, percent, plural, sum } from "../format";
import type { Cluster } from "../model/cluster";
import { useTap } from "../model/tap";
import { Link, navigate, urlWith, useNumberParam, useParam, withQuery } from "../router";
import { useStore } from "../store";

const ROWS = 50;
/** The pause between two pages of a scan, which leaves the shards to their clients. */
const SCAN_PAUSE_MS = 100;
const SAMPLE_RATE = 1_000;
const MAX_COUNTED_KEYS = 5_000;
/** The API shortens the `hex` of a key to this length. */
const MAX_HEX_DIGITS = 2_048;
const TABS = { "": "Browse", largest: "Largest", hottest: "Hottest" };

/** Scans until it has found `wanted` keys, or through all keys for the largest ones. */
function useScan(match: string, db: number, isBySize: boolean, wanted: number) {
  const [state, setState] = useState<{ data?: KeyPage; error?: ApiError }>({});
  const bearer = useStore(token);
  useEffect(() => {
    let found: KeyPage = { keys: [], scanned: 0, cursor: 0 };
    return repeat(async (isActive) => {
      try {
        const page = await request<KeyPage>(withQuery("cache/keys", { match, db, cursor: found.cursor, sort: isBySize ? "size" : undefined }));
        const all = [...found.keys, ...page.keys];
        const keys = isBySize ? all.toSorted((one, other) => other.bytes - one.bytes).slice(0, wanted) : all;
        found = { keys, scanned: found.scanned + page.scanned, cursor: page.cursor };
        if (isActive()) setState({ data: found });
        return page.cursor !== 0 && (isBySize || keys.length < wanted) ? SCAN_PAUSE_MS : undefined;
      } catch (thrown) {
        const error = thrown as ApiError;
        if (isActive()) setState({ error });
        // A shard that is busy or loading gives 503.
        return error.status === 503 ? POLL_INTERVAL_MS : undefined;
      }
    });
  }, [match, db, isBySize, wanted, bearer]);
  return state;
}

/** A key as a link to its value. A key that may have been shortened has no link. */
function KeyLink({ text, hex }: { text: string; hex: string }) {
  return hex.length < MAX_HEX_DIGITS ? <Link to={urlWith({ hex })}>{text || '""'}</Link> : <>{text}</>;
}

function KeyRow({ entry, selected }: { entry: KeyEntry; selected: string }) {
  return (
    <tr class={entry.hex === selected ? "selected" : undefined}>
      <th scope="row" class="mono wrap">
        <KeyLink text={entry.key} hex={entry.hex} />
      </th>
      <td>
        <Badge tone="neutral">{entry.type}</Badge>
      </td>
      <td class="number">{bytes(entry.bytes)}</td>
    </tr>
  );
}

function KeyList({ match, isBySize }: { match: string; isBySize: boolean }) {
  const [wanted, setWanted] = useState(ROWS);
  const query = useScan(match, useNumberParam("db"), isBySize, wanted);
  const selected = useParam("hex");
  const progress = query.data && `${query.data.cursor === 0 ? "All" : "The first"} ${plural(query.data.scanned, "key")} examined`;
  return (
    <Card title={isBySize ? "Largest keys" : "Keys"} aside={progress}>
      <Loaded query={query}>
        {({ keys, cursor }) =>
          keys.length === 0 ? (
            <Empty title={cursor === 0 ? "No key matches" : "Searching…"} />
          ) : (
            <>
              <Table columns={["Key", "Type", "#Memory"]}>
                {keys.slice(0, wanted).map((entry, index) => (
                  <KeyRow key={index} entry={entry} selected={selected} />
                ))}
              </Table>
              {!isBySize && (cursor !== 0 || keys.length > wanted) && (
                <footer>
                  <button type="button" onClick={() => setWanted(2 * wanted)}>
                    Show more
                  </button>
                </footer>
              )}
            </>
          )
        }
      </Loaded>
    </Card>
  );
}

interface KeyCount {
  text: string;
  hex: string;
  commands: number;
}

const NO_COUNTS: KeyCount[] = [];

const hexOf = (text: string) => Array.from(new TextEncoder().encode(text), (byte) => byte.toString(16).padStart(2, "0")).join("");

/** Counts the sampled commands of each key, the highest count first. */
function countKeys(counted: KeyCount[], { events }: TapReport): KeyCount[] {
  const counts = new Map(counted.map((key) => [key.hex, key]));
  for (const { target: text, keyHex: hex = hexOf(text), weight } of events) {
    counts.set(hex, { text, hex, commands: (counts.get(hex)?.commands ?? 0) + weight });
  }
  return [...counts.values()].toSorted((one, other) => other.commands - one.commands).slice(0, MAX_COUNTED_KEYS);
}

function HotKeys({ match }: { match: string }) {
  const query = useTap({ key: match }, SAMPLE_RATE, false, NO_COUNTS, countKeys);
  const total = sum(query.data ?? [], ({ commands }) => commands);
  return (
    <Card title="Hottest keys" aside="Estimates for all nodes and databases">
      <Loaded query={query}>
        {(counts) =>
          counts.length === 0 ? (
            <Empty title="Waiting for commands" />
          ) : (
            <Table columns={["Key", "Share of commands"]}>
              {counts.slice(0, ROWS).map(({ text, hex, commands }) => (
                <tr key={hex}>
                  <th scope="row" class="mono wrap">
                    <KeyLink text={text} hex={hex} />
                  </th>
                  <td>
                    <Meter share={commands / (counts[0]?.commands ?? 1)} label={percent(commands / total)} />
                  </td>
                </tr>
              ))}
            </Table>
          )
        }
      </Loaded>
    </Card>
  );
}

function Value({ hex }: { hex: string }) {
  const query = useQuery<KeyValue>(withQuery("cache/value", { hex, db: useNumberParam("db") }), { intervalMs: 0 });
  return (
    <Card title="Value" aside={query.data?.truncated && (query.data.elements.length > 0 ? "Only its start" : "Too large, or a type without a preview")}>
      <Loaded query={query}>
        {({ key, type, bytes: size, expiresAtMs, elements }) => (
          <>
            <dl>
              <dt>Key</dt>
              <dd class="mono wrap">{key}</dd>
              <dt>Type</dt>
              <dd>
                {type}, {bytes(size)}
              </dd>
              <dt>Expiry</dt>
              <dd>{expiresAtMs === null ? "none" : <Time at={expiresAtMs} />}</dd>
            </dl>
            <pre class="code value" tabIndex={0}>
              {elements.map(([name, value]) => (name ? `${name}: ${value}` : value)).join("\n")}
            </pre>
          </>
        )}
      </Loaded>
    </Card>
  );
}

export function Keys({ cluster }: { cluster: Cluster }) {
  const [q, view, hex, db] = [useParam("q"), useParam("view"), useParam("hex"), useNumberParam("db")];
  const match = /[*?[]/.test(q) ? q : `*${q}*`;
  const list = view === "hottest" ? <HotKeys match={match} /> : <KeyList key={view + match} match={match} isBySize={view === "largest"} />;
  const selectDb = (value: string) => navigate(urlWith({ db: value, hex: undefined }), "replaceState");
  return (
    <>
      <PageHeader title="Keys" subtitle={`The keys that ${nodeLabel(cluster.stats.node).toLowerCase()} holds. Values need the role write.`}>
        <SearchBox label="Text, or a pattern such as user:*" />
        <label class="inline">
          DB <input type="number" min={0} max={255} value={db} onChange={(event) => selectDb(event.currentTarget.value)} />
        </label>
      </PageHeader>
      <Tabs label="Keys" tabs={TABS} />
      {cluster.user.role === null ? (
        <Empty title="Keys can hold secrets, so they need a token">
          <SignInButton label="Sign in to see keys" />
        </Empty>
      ) : (
        <div class="grid top">
          {list}
          {hex && <Value key={hex} hex={hex} />}
        </div>
      )}
    </>
  );
}
