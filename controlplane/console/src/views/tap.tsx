// Live requests and commands of all nodes and sidecars, with the time of each phase.

import { useState } from "preact/hooks";
import type { TapEvent, TapReport } from "../api/types";
import { Badge, Card, Choice, Empty, Loaded, Notice, PageHeader, Table, type Tone } from "../components/basics";
import { count, millis, shortName, UNKNOWN } from "../format";
import { useTap } from "../model/tap";
import { navigate, urlWith, useNumberParam, useParam } from "../router";

const RATE = 50;
const MAX_ROWS = 100;
const PHASES: Record<string, Tone> = { proxy: "neutral", connect: "warn", backend: "info", transfer: "good", queue: "neutral", execute: "info" };

const PROTOCOLS = { "": "HTTP and Redis", http: "HTTP", redis: "Redis" };
const STATUSES = { "": "Any result", error: "Errors", "5xx": "5xx", "4xx": "4xx", "2xx": "2xx" };
const DURATIONS = { "": "Any duration", 1: "Slower than 1 ms", 10: "Slower than 10 ms", 100: "Slower than 100 ms", 1000: "Slower than 1 s" };

/** The latest events, and the time at which the tap last started again after a gap. */
type Capture = TapReport & { resumedAtMs?: number };

const NOTHING: Capture = { events: [], dropped: 0, missing: [], stalled: [] };

/** Keeps the newest events first. */
function prepend(seen: Capture, { events, dropped, ...gaps }: TapReport): Capture {
  const resumedAtMs = gaps.started && seen !== NOTHING ? Date.now() : seen.resumedAtMs;
  return { events: [...events.toReversed(), ...seen.events].slice(0, MAX_ROWS), dropped: seen.dropped + dropped, resumedAtMs, ...gaps };
}

function TextFilter({ param, label }: { param: string; label: string }) {
  const change = (value: string) => navigate(urlWith({ [param]: value.trim() }), "replaceState");
  const value = useParam(param);
  return <input key={value} aria-label={label} placeholder={label} defaultValue={value} onChange={(event) => change(event.currentTarget.value)} />;
}

function Result({ event: { status, error } }: { event: TapEvent }) {
  const text = [status || undefined, error].filter(Boolean).join(" ") || "OK";
  if (status !== undefined && status >= 400 && status < 500) return <Badge tone="warn">{text}</Badge>;
  return <Badge tone={error || (status ?? 0) >= 500 ? "bad" : "good"}>{text}</Badge>;
}

function Phases({ event: { phasesUs } }: { event: TapEvent }) {
  const phases = Object.entries(PHASES).flatMap(([name, tone]) => (phasesUs[name] ? [{ name, tone, us: phasesUs[name] }] : []));
  return (
    <div>
      <span class="phases" aria-hidden="true">
        {phases.map(({ name, tone, us }) => (
          <span key={name} class={tone} style={{ flexGrow: us }} />
        ))}
      </span>
      <small class="muted">{phases.map(({ name, us }) => `${name} ${millis(us / 1_000)}`).join(" · ")}</small>
    </div>
  );
}

function EventRow({ event }: { event: TapEvent }) {
  const destination = event.service ?? event.route;
  return (
    <tr>
      <th scope="row" class="mono wrap">
        <b>{event.operation}</b> {event.target}
        <small class="muted">
          {new Date(event.timeUs / 1_000).toLocaleTimeString("en-GB")} · {event.source}
          {event.client && ` · from ${event.client}`}
        </small>
      </th>
      <td>
        <Result event={event} />
      </td>
      <td>
        <div>
          {destination ? shortName(destination) : UNKNOWN}
          <small class="muted mono">{event.endpoint}</small>
        </div>
      </td>
      <td class="number">{millis(event.durationUs / 1_000)}</td>
      <td>
        <Phases event={event} />
      </td>
    </tr>
  );
}

export function Tap() {
  const [isPaused, setPaused] = useState(false);
  const filter = {
    protocol: useParam("protocol") || undefined,
    status: useParam("status") || undefined,
    route: useParam("route") || undefined,
    service: useParam("service") || undefined,
    key: useParam("key") || undefined,
    slowerThanUs: useNumberParam("slower") * 1_000,
  };
  const query = useTap(filter, RATE, isPaused, NOTHING, prepend);
  const { dropped, missing, stalled, resumedAtMs } = query.data ?? NOTHING;
  return (
    <>
      <PageHeader title="Tap" subtitle="Live requests and commands of all nodes and sidecars. Headers and values stay hidden.">
        <button type="button" onClick={() => setPaused(!isPaused)}>
          {isPaused ? "Resume" : "Pause"}
        </button>
      </PageHeader>
      <div class="filters">
        <Choice param="protocol" label="Protocol" options={PROTOCOLS} />
        <Choice param="status" label="Result" options={STATUSES} />
        <Choice param="slower" label="Duration" options={DURATIONS} />
        <TextFilter param="route" label="Route" />
        <TextFilter param="service" label="Service" />
        <TextFilter param="key" label="Key pattern" />
      </div>
      {missing.length > 0 && <Notice tone="warn">Not tapped: {missing.join(", ")}.</Notice>}
      {stalled.length > 0 && <Notice tone="warn">Stalled, so their events are delayed: {stalled.join(", ")}.</Notice>}
      {resumedAtMs !== undefined && <Notice tone="warn">The tap has a gap, which ended at {new Date(resumedAtMs).toLocaleTimeString("en-GB")}.</Notice>}
      <Card title="Requests" aside={dropped > 0 && `${count(dropped)} more matched, above ${RATE} a second`}>
        <Loaded query={query}>
          {({ events }) =>
            events.length === 0 ? (
              <Empty title="Waiting for a match" />
            ) : (
              <Table columns={["Request", "Result", "Destination", "#Duration", "Phases"]}>
                {events.map((event, index) => (
                  <EventRow key={index} event={event} />
                ))}
              </Table>
            )
          }
        </Loaded>
      </Card>
    </>
  );
}
