// Maps the URL to the state of the console, so that each view can be linked.

import type { ComponentChildren } from "preact";
import { Store, useStore } from "./store";

const ROOT = "/ui/";

export type Params = Record<string, string | number | undefined>;

export const currentUrl = new Store(new URL(location.href));
addEventListener("popstate", () => (currentUrl.value = new URL(location.href)));

/** A path with a query. Empty parameters are left out. */
export function withQuery(path: string, params: Params = {}): string {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(params)) {
    if (value !== undefined && value !== "") query.set(name, String(value));
  }
  return query.size > 0 ? `${path}?${query}` : path;
}

/** The URL of a view, such as `jobs/team/backup`. */
export function viewUrl(path: string, params?: Params): string {
  return withQuery(ROOT + path.split("/").map(encodeURIComponent).join("/"), params);
}

export function navigate(url: string, mode: "pushState" | "replaceState" = "pushState") {
  history[mode](null, "", url);
  currentUrl.value = new URL(location.href);
}

/** The current URL with some parameters changed. */
export function urlWith(params: Params): string {
  const { pathname, searchParams } = currentUrl.value;
  return withQuery(pathname, { ...Object.fromEntries(searchParams), ...params });
}

export function useParam(name: string): string {
  return useStore(currentUrl).searchParams.get(name) ?? "";
}

/** A parameter that is a positive integer, or else 0. */
export function useNumberParam(name: string): number {
  const text = useParam(name);
  return /^\d{1,15}$/.test(text) ? Number(text) : 0;
}

/** The segments of the path after `/ui/`. */
export function useSegments(): string[] {
  const path = useStore(currentUrl).pathname.slice(ROOT.length);
  try {
    return decodeURIComponent(path).split("/").filter(Boolean);
  } catch {
    return [path];
  }
}

/** Follows a link without loading the page, unless the user asks for a new tab. */
export function follow(event: MouseEvent, url: string) {
  if (event.button !== 0 || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  navigate(url);
}

export function Link(props: { to: string; current?: boolean; children: ComponentChildren }) {
  return (
    <a href={props.to} aria-current={props.current ? "page" : undefined} onClick={(event) => follow(event, props.to)}>
      {props.children}
    </a>
  );
}
