// Small building blocks of all views.

import type { ComponentChildren } from "preact";
import type { Query } from "../api/poll";
import { count, relativeTime, UNKNOWN } from "../format";
import { Link, navigate, urlWith, useNumberParam, useParam } from "../router";
import { SignInButton } from "./sign-in";

export type Tone = "good" | "warn" | "bad" | "info" | "neutral";

export const PAGE_SIZE = 50;
/** A table with more columns does not fit a phone. */
const MAX_NARROW_COLUMNS = 3;

interface WithChildren {
  children: ComponentChildren;
}

export function PageHeader(props: { title: ComponentChildren; subtitle: ComponentChildren; children?: ComponentChildren }) {
  return (
    <header class="page-header">
      <div>
        <h1>{props.title}</h1>
        <p class="muted">{props.subtitle}</p>
      </div>
      <div class="row">{props.children}</div>
    </header>
  );
}

export function Card(props: WithChildren & { title: string; aside?: ComponentChildren }) {
  return (
    <section class="card" aria-label={props.title}>
      <header>
        <h2>{props.title}</h2>
        <div class="row muted">{props.aside}</div>
      </header>
      {props.children}
    </section>
  );
}

export function Stat(props: { label: string; value: string; detail: string }) {
  return (
    <div class="card stat" role="group" aria-label={props.label}>
      <span class="muted">{props.label}</span>
      <strong>{props.value}</strong>
      <small class="muted">{props.detail}</small>
    </div>
  );
}

export function Badge(props: WithChildren & { tone: Tone; title?: string }) {
  return (
    <span class={`badge ${props.tone}`} title={props.title}>
      {props.children}
    </span>
  );
}

export function Notice(props: WithChildren & { tone: Tone }) {
  return (
    <div class={`notice ${props.tone}`} role={props.tone === "bad" ? "alert" : "status"}>
      {props.children}
    </div>
  );
}

export function Empty(props: { title: string; children?: ComponentChildren }) {
  return (
    <div class="empty">
      <strong>{props.title}</strong>
      <p class="muted">{props.children}</p>
    </div>
  );
}

/** A bar that is filled to `share`, from 0 to 1. */
export function Meter({ share, label, tone = "info" }: { share: number; label: string; tone?: Tone }) {
  return (
    <span class="meter">
      <span class="track" aria-hidden="true">
        <span class={tone} style={{ width: `${Math.min(1, share) * 100}%` }} />
      </span>
      <span>{label}</span>
    </span>
  );
}

/** A time relative to now, from milliseconds since 1970 or from RFC 3339. */
export function Time({ at }: { at: number | string | null | undefined }) {
  const date = new Date(at ?? Number.NaN);
  if (Number.isNaN(date.getTime())) return <>{UNKNOWN}</>;
  return (
    <time dateTime={date.toISOString()} title={date.toLocaleString()}>
      {relativeTime(date.getTime())}
    </time>
  );
}

/** Columns whose title begins with `#` hold numbers, and are aligned to the right. */
export function Table(props: WithChildren & { columns: string[]; isWide?: boolean }) {
  // On a phone each row is a block, whose cells take their labels from these properties.
  const labels = props.columns.map((column, index) => [`--column-${index + 1}`, JSON.stringify(column.replace(/^#/, ""))]);
  return (
    <div class="scroll">
      <table class={props.isWide || props.columns.length > MAX_NARROW_COLUMNS ? "stacked" : undefined} style={Object.fromEntries(labels)}>
        <thead>
          <tr>
            {props.columns.map((column) => (
              <th key={column} scope="col" class={column.startsWith("#") ? "number" : undefined}>
                {column.replace(/^#/, "")}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>{props.children}</tbody>
      </table>
    </div>
  );
}

/** Renders the data of a query, with its loading and error states. */
export function Loaded<T>({ query, children }: { query: Query<T>; children: (data: T) => ComponentChildren }) {
  const { data, error } = query;
  if (data !== undefined) {
    // The banner of the whole page reports an unreachable node.
    const warning = error && error.status !== 0 && <Notice tone="warn">This data is outdated: {error.message}</Notice>;
    return (
      <>
        {warning}
        {children(data)}
      </>
    );
  }
  if (!error) return <div class="empty muted loading">Loading…</div>;
  if (error.status !== 401) return <Empty title={error.status === 404 ? "Not found" : "Cannot load this"}>{error.message}</Empty>;
  return (
    <Empty title="This needs a token">
      <SignInButton />
    </Empty>
  );
}

/** Resets the parameters of the URL that select a page. */
const FIRST_PAGE = { offset: undefined, after: undefined, before: undefined };

/** Edits the parameter `q` of the URL. */
export function SearchBox({ label }: { label: string }) {
  return (
    <input
      type="search"
      aria-label={label}
      aria-keyshortcuts="/"
      placeholder={label}
      value={useParam("q")}
      onInput={(event) => navigate(urlWith({ q: event.currentTarget.value, ...FIRST_PAGE }), "replaceState")}
    />
  );
}

/** Edits a parameter of the URL. The option with the empty value is the default. */
export function Choice({ param, label, options }: { param: string; label: string; options: Record<string, string> }) {
  return (
    <select
      aria-label={label}
      value={useParam(param)}
      onChange={(event) => navigate(urlWith({ [param]: event.currentTarget.value, ...FIRST_PAGE }), "replaceState")}
    >
      {Object.entries(options).map(([value, text]) => (
        <option key={value} value={value}>
          {text}
        </option>
      ))}
    </select>
  );
}

/** Links between the parts of a view, which the parameter `view` of the URL selects. */
export function Tabs({ label, tabs }: { label: string; tabs: Record<string, string> }) {
  const current = useParam("view");
  return (
    <nav class="tabs" aria-label={label}>
      {Object.entries(tabs).map(([view, title]) => (
        <Link key={view} to={urlWith({ view, ...FIRST_PAGE })} current={view === current}>
          {title}
        </Link>
      ))}
    </nav>
  );
}

/** Edits the parameter `offset` of the URL. */
export function Pager({ total, size = PAGE_SIZE }: { total: number; size?: number }) {
  const offset = useNumberParam("offset");
  if (total <= size && offset === 0) return null;
  const go = (to: number) => navigate(urlWith({ offset: to > 0 ? to : undefined }));
  return (
    <footer class="pager">
      <span class="muted">
        {offset < total ? `${count(offset + 1)}–${count(Math.min(offset + size, total))} of ${count(total)}` : "This page is past the end"}
      </span>
      <button type="button" disabled={offset === 0} onClick={() => go(Math.min(offset, total) - size)}>
        Previous
      </button>
      <button type="button" disabled={offset + size >= total} onClick={() => go(offset + size)}>
        Next
      </button>
    </footer>
  );
}

/** Buttons for a search that stops early. The URL's parameter `param` holds its cursor, and `next` is the cursor that continues it. */
export function Continuation({ param, next, label }: { param: "after" | "before"; next?: string | number; label: string }) {
  const isContinued = useParam(param) !== "";
  if (!isContinued && next === undefined) return null;
  return (
    <footer class="pager">
      <span class="muted">{next === undefined ? "This is the last part of the results." : "The results are partial."}</span>
      <button type="button" disabled={!isContinued} onClick={() => navigate(urlWith(FIRST_PAGE))}>
        Back to the start
      </button>
      <button type="button" disabled={next === undefined} onClick={() => navigate(urlWith({ ...FIRST_PAGE, [param]: next }))}>
        {label}
      </button>
    </footer>
  );
}
