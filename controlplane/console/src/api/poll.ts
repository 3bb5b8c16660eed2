// Keeps the data of a view current by polling.

import { useEffect, useState } from "preact/hooks";
import { Store, useStore } from "../store";
import { type ApiError, request, token } from "./client";

export const POLL_INTERVAL_MS = 2_000;

/** Incremented after an action, so that all queries repeat at once. */
const generation = new Store(0);
token.subscribe(refresh);

export function refresh() {
  generation.value += 1;
}

/**
 * Calls `step` until the returned function is called, and pauses while the tab is hidden.
 * `step` returns the delay before its next call, or undefined to end.
 */
export function repeat(step: (isActive: () => boolean) => Promise<number | undefined>): () => void {
  let isActive = true;
  let timer: number | undefined;
  const run = async () => {
    const delay = await step(() => isActive);
    if (isActive && delay !== undefined) timer = setTimeout(runIfVisible, delay);
  };
  const runIfVisible = () => {
    if (!isActive) return;
    if (document.hidden) document.addEventListener("visibilitychange", runIfVisible, { once: true });
    else void run();
  };
  void run();
  return () => {
    isActive = false;
    clearTimeout(timer);
  };
}

/** The latest response, and the error of the latest request. After an error both may be present. */
export interface Query<T> {
  data?: T;
  error?: ApiError;
}

interface QueryOptions {
  body?: unknown;
  /** 0 repeats the request only after an outage. */
  intervalMs?: number;
}

/** Polls `path`, or nothing if it is undefined. When the path changes, the old data stays until the response. */
export function useQuery<T>(path: string | undefined, options: QueryOptions = {}): Query<T> {
  const [state, setState] = useState<Query<T> & { path?: string }>({});
  const { intervalMs = POLL_INTERVAL_MS } = options;
  const body = JSON.stringify(options.body);
  const currentGeneration = useStore(generation);
  useEffect(() => {
    if (path === undefined) return setState({});
    return repeat(async (isActive) => {
      try {
        const data = await request<T>(path, { body: body && JSON.parse(body) });
        if (isActive()) setState({ path, data });
      } catch (thrown) {
        const error = thrown as ApiError;
        // Old data is still useful during an outage, but not after a deletion or a sign-out.
        const isOutage = error.status === 0 || error.status >= 500;
        if (isActive()) setState((old) => ({ path, error, data: isOutage && old.path === path ? old.data : undefined }));
        if (isOutage) return intervalMs || POLL_INTERVAL_MS;
      }
      return intervalMs || undefined;
    });
  }, [path, body, intervalMs, currentGeneration]);
  return state;
}
