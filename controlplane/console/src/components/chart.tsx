// A live chart of recent values, by default the cluster's rates.

import { useEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { type Format, orUnknown } from "../format";
import { HISTORY_MS } from "../model/cluster";
import type { Rates } from "../model/rates";
import { useStore } from "../store";
import { theme } from "../theme";
import { Card, type Tone } from "./basics";

const HEIGHT = 150;
/** A young chart shows this much time, and then widens to the whole history. */
const MIN_SPAN_SECONDS = 60;
const WHOLE_STEPS = [1, 10, 100, 1_000, 10_000, 100_000, 1_000_000].flatMap((power) => [power, 2 * power, 5 * power]);

/** Charts are defined as constants, since a new object creates a new plot. */
export interface ChartSpec<Values = Rates> {
  title: string;
  format: Format;
  /** The upper end of the axis, if it is fixed. */
  max?: number;
  series: { label: string; tone: Tone; value: (rates: Values) => number | null }[];
  /** Whether the axis has only whole numbers. */
  isCount?: boolean;
}

/** A point without values is a gap. */
export interface ChartPoint<Values> {
  atMs: number;
  rates?: Values;
  partial?: boolean;
}

function plotOptions<Values>(spec: ChartSpec<Values>, width: number, onCursor: (index?: number) => void): uPlot.Options {
  const style = getComputedStyle(document.documentElement);
  const color = (name: string) => style.getPropertyValue(`--${name}`).trim();
  const axis = { stroke: color("muted"), font: `11px ${style.fontFamily}`, ticks: { show: false } };
  const clock = (seconds: number) => new Date(seconds * 1_000).toLocaleTimeString("en-GB");
  return {
    width,
    height: HEIGHT,
    padding: [10, 26, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: "rates" } },
    hooks: { setCursor: [(plot) => onCursor(plot.cursor.idx ?? undefined)] },
    scales: {
      x: {
        time: false,
        range: (plot) => {
          const now = plot.data[0].at(-1) ?? 0;
          const span = Math.max(now - (plot.data[0][0] ?? now), MIN_SPAN_SECONDS);
          return [now - Math.min(span, HISTORY_MS / 1_000), now];
        },
      },
      y: { range: (_plot, _min, max) => [0, spec.max ?? (max > 0 ? max * 1.15 : 1)] },
    },
    axes: [
      { ...axis, size: 26, space: 80, incrs: [15, 30, 60, 120, 300, 600, 900, 1_800], grid: { show: false }, values: (_, ticks) => ticks.map(clock) },
      { ...axis, size: 66, space: 32, ...(spec.isCount && { incrs: WHOLE_STEPS }), grid: { stroke: color("border"), width: 1 }, values: (_, ticks) => ticks.map(spec.format) },
    ],
    series: [{}, ...spec.series.map(({ tone }) => ({ stroke: color(tone), fill: `${color(tone)}1a`, width: 1.75, points: { show: false } }))],
  };
}

export function Chart<Values = Rates>({ spec, history }: { spec: ChartSpec<Values>; history: ChartPoint<Values>[] }) {
  const container = useRef<HTMLDivElement>(null);
  const [plot, setPlot] = useState<uPlot>();
  const [cursor, setCursor] = useState<number>();
  const currentTheme = useStore(theme);
  useEffect(() => {
    const element = container.current;
    if (!element) return;
    const created = new uPlot(plotOptions(spec, element.clientWidth, setCursor), [[], ...spec.series.map(() => [])], element);
    const observer = new ResizeObserver(() => created.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    setPlot(created);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [spec, currentTheme]);
  useEffect(() => {
    // The traffic may have been on a node whose record is lost, so its absence is no zero.
    const columns = spec.series.map(({ value }) => history.map(({ rates, partial }) => (rates && !(partial && value(rates) === 0) ? value(rates) : null)));
    plot?.setData([history.map((point) => point.atMs / 1_000), ...columns]);
  }, [plot, spec, history]);

  const shown = history.at(cursor ?? -1)?.rates;
  const legend = spec.series.map(({ label, tone, value }) => (
    <span key={label} class="legend">
      <i class={`dot ${tone}`} />
      {label} <b>{orUnknown(shown && value(shown), spec.format)}</b>
    </span>
  ));
  return (
    <Card title={spec.title} aside={legend}>
      <div class="chart" ref={container} role="img" aria-label={`Chart: ${spec.title}`} />
    </Card>
  );
}
