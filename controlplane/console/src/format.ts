// Numbers, times and names as the console shows them.

/** Stands for a value that is not known. */
export const UNKNOWN = "–";

const grouped = new Intl.NumberFormat("en-US");
const compact = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });

export type Format = (value: number) => string;

export function orUnknown(value: number | null | undefined, format: Format): string {
  return typeof value === "number" && Number.isFinite(value) ? format(value) : UNKNOWN;
}

export const count: Format = (value) => grouped.format(value);
export const decimal: Format = (value) => compact.format(Number(value.toFixed(value < 1 ? 2 : 1)));
export const rate: Format = (value) => `${decimal(value)}/s`;
export const percent: Format = (share) => `${Number((share * 100).toFixed(1))}%`;

export const millis: Format = (ms) => {
  if (ms >= 1_000) return `${decimal(ms / 1_000)} s`;
  return ms >= 1 || ms === 0 ? `${decimal(ms)} ms` : `${Math.round(ms * 1_000)} µs`;
};

export const bytes: Format = (value) => {
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(value) / 10)));
  return `${Number((value / 1024 ** power).toFixed(1))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
};

export const duration: Format = (ms) => {
  const seconds = Math.round(ms / 1_000);
  if (seconds < 90) return `${seconds} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  return seconds < 48 * 3_600 ? `${Math.round(seconds / 3_600)} h` : `${count(Math.round(seconds / 86_400))} days`;
};

/** As in `in 5 min` or `3 s ago`. */
export function relativeTime(atMs: number): string {
  const ahead = atMs - Date.now();
  if (Math.abs(ahead) < 1_000) return "now";
  return ahead > 0 ? `in ${duration(ahead)}` : `${duration(-ahead)} ago`;
}

export function plural(number: number, noun: string): string {
  return `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
}

/** A name without the default namespace. */
export function shortName(name: string): string {
  return name.replace(/^default\//, "");
}

/** Nodes of a cluster are named by numbers. */
export function nodeLabel(name: string | number): string {
  return name === "this node" ? "This node" : `Node ${name}`;
}

export function sum<T>(items: readonly T[], value: (item: T) => number): number {
  return items.reduce((total, item) => total + value(item), 0);
}
