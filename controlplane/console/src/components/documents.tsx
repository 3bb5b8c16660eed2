// Configuration documents as YAML, and the differences between two versions.

import { diffLines } from "diff";
import { dump } from "js-yaml";
import { useMemo } from "preact/hooks";
import type { Change, DocumentKey } from "../api/types";
import { shortName } from "../format";
import { Badge } from "./basics";

/** With more changed lines, a diff shows both versions whole. */
const MAX_EDITS = 2_000;
const FIELD_ORDER = ["apiVersion", "kind", "metadata"];
const ACTION_TONES = { created: "good", configured: "info", unchanged: "neutral", deleted: "bad" } as const;

function toYaml(document: unknown): string {
  if (typeof document !== "object" || document === null) return "";
  const leading = FIELD_ORDER.filter((field) => field in document).map((field) => [field, null]);
  return dump({ ...Object.fromEntries(leading), ...document }, { lineWidth: -1 });
}

export function documentName({ kind, namespace, name }: DocumentKey): string {
  return `${kind} ${shortName(`${namespace}/${name}`)}`;
}

export function Yaml({ document }: { document: unknown }) {
  return (
    <pre class="code" tabIndex={0}>
      {toYaml(document)}
    </pre>
  );
}

function diffParts(before: string, after: string) {
  const whole = [
    { value: before, added: false, removed: true },
    { value: after, added: true, removed: false },
  ];
  return diffLines(before, after, { maxEditLength: MAX_EDITS }) ?? whole;
}

export function Diff({ change }: { change: Change }) {
  const parts = useMemo(() => diffParts(toYaml(change.before), toYaml(change.after)), [change]);
  return (
    <section class="diff" aria-label={documentName(change)}>
      <h3>
        {documentName(change)} <Badge tone={ACTION_TONES[change.action]}>{change.action}</Badge>
      </h3>
      <pre class="code" tabIndex={0}>
        {parts.map(({ value, added, removed }, index) => {
          const marked = (sign: string) => value.replaceAll(/^(?=.)/gm, `${sign} `);
          if (added) return <ins key={index}>{marked("+")}</ins>;
          return removed ? <del key={index}>{marked("-")}</del> : <span key={index}>{marked(" ")}</span>;
        })}
      </pre>
    </section>
  );
}
