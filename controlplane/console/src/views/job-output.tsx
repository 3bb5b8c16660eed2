// The live output of a run.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { type ApiError, request } from "../api/client";
import { POLL_INTERVAL_MS, repeat } from "../api/poll";
import type { OutputPart, Run } from "../api/types";
import { Card, Empty, Notice } from "../components/basics";
import { bytes } from "../format";
import { isActive } from "../model/runs";
import { withQuery } from "../router";

const FOLLOW_INTERVAL_MS = 500;
/** Characters on the page. Earlier ones are dropped. */
const MAX_LENGTH = 200_000;
/** A terminal's control sequences, such as colours and cursor movements (ECMA-48 section 5.4). */
const CONTROL_SEQUENCES = new RegExp(`${String.fromCodePoint(0x1b)}\\[[0-?]*[ -/]*[@-~]`, "g");

/** Output without control sequences. Of a line that is redrawn after `\r`, only the last version stays. */
function plainText(output: string): string {
  const lines = output.replaceAll(CONTROL_SEQUENCES, "").split("\n");
  return lines.map((line) => line.split("\r").filter(Boolean).pop() ?? "").join("\n");
}

interface Log {
  text: string;
  isCut: boolean;
  isWhole: boolean;
  /** More output is already stored than has been loaded. */
  isBehind?: boolean;
  leftOut?: number;
  onlyTail?: string;
  error?: string;
}

function useLog(run: number, attempt: number): Log {
  const [log, setLog] = useState<Log>({ text: "", isCut: false, isWhole: false });
  useEffect(() => {
    let from = 0;
    return repeat(async () => {
      try {
        const part = await request<OutputPart>(withQuery("jobs/output", { run, attempt, from }));
        // A long part is probably not the last one.
        const isBehind = !part.isWhole && part.text.length > 4_096;
        from = part.next;
        setLog((old) => {
          const text = old.text + part.text;
          const isCut = old.isCut || text.length > MAX_LENGTH;
          return { text: text.slice(-MAX_LENGTH), isCut, isBehind, isWhole: part.isWhole, leftOut: part.leftOut, onlyTail: part.onlyTail };
        });
        if (part.isWhole) return undefined;
        return isBehind ? 0 : FOLLOW_INTERVAL_MS;
      } catch (error) {
        setLog((old) => ({ ...old, error: (error as ApiError).message }));
        return POLL_INTERVAL_MS;
      }
    });
  }, [run, attempt]);
  return log;
}

function AttemptOutput({ run, attempt }: { run: number; attempt: number }) {
  const log = useLog(run, attempt);
  const element = useRef<HTMLPreElement>(null);
  const isFollowingRef = useRef(true);
  useLayoutEffect(() => {
    if (isFollowingRef.current) element.current?.scrollTo(0, element.current.scrollHeight);
  }, [log.text]);
  const onScroll = ({ currentTarget: view }: { currentTarget: HTMLElement }) => {
    isFollowingRef.current = view.scrollHeight - view.scrollTop - view.clientHeight < 20;
  };
  return (
    <>
      {log.error && <Notice tone="warn">Cannot read the output: {log.error}</Notice>}
      {log.onlyTail && <Notice tone="warn">Only the end is available: {log.onlyTail}</Notice>}
      {log.isCut && <Notice tone="neutral">{log.isBehind ? "Loading more output…" : `Only the end is shown. corelane job logs ${run} prints more.`}</Notice>}
      {log.leftOut !== undefined && <Notice tone="warn">The node has not stored {bytes(log.leftOut)} of the output.</Notice>}
      <pre class="code log" ref={element} role="log" tabIndex={0} onScroll={onScroll}>
        {plainText(log.text) || <span class="muted">{log.isWhole ? "No output." : "Waiting for output…"}</span>}
      </pre>
    </>
  );
}

export function Output({ run }: { run: Run }) {
  const [attempt, setAttempt] = useState(run.tries);
  const attempts = Array.from({ length: Math.min(run.tries, 100) }, (_, n) => run.tries - n);
  const aside = (
    <>
      {isActive(run) && (
        <span>
          <i class="dot info" /> live
        </span>
      )}
      {run.tries > 1 && (
        <select aria-label="Attempt" value={attempt} onChange={(event) => setAttempt(Number(event.currentTarget.value))}>
          {attempts.map((number) => (
            <option key={number} value={number}>
              Attempt {number}
            </option>
          ))}
        </select>
      )}
    </>
  );
  const parameters = Object.entries(run.parameters ?? {}).map(([name, value]) => `${name}=${value}`);
  const facts = [run.detail, run.node && `worker ${run.node}`, `scheduled ${run.scheduled.replace(/\.\d+/, "")}`, ...parameters];
  return (
    <Card title={`Output of run ${run.run}`} aside={aside}>
      {run.tries > 0 ? <AttemptOutput key={attempt} run={run.run} attempt={attempt} /> : <Empty title="The run has not started" />}
      <footer class="muted">{facts.filter(Boolean).join(" · ")}</footer>
    </Card>
  );
}
