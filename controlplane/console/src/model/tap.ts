// Runs a tap for as long as a view is open.

import { useEffect, useState } from "preact/hooks";
import { type ApiError, request, token } from "../api/client";
import { repeat } from "../api/poll";
import type { TapFilter, TapReport } from "../api/types";
import { useStore } from "../store";

const TAP_INTERVAL_MS = 500;

/**
 * Folds the reports of a tap into a value, which starts again when the filter changes.
 * `initial` and `fold` must be constants.
 */
export function useTap<T>(filter: TapFilter, rate: number, isPaused: boolean, initial: T, fold: (value: T, report: TapReport) => T) {
  const [state, setState] = useState<{ data?: T; error?: ApiError }>({});
  const [json, bearer] = [JSON.stringify(filter), useStore(token)];
  useEffect(() => setState({}), [json, bearer]);
  useEffect(() => {
    if (isPaused) return undefined;
    const body = { id: Math.floor(Math.random() * Number.MAX_SAFE_INTEGER), filter: JSON.parse(json), rate };
    const stop = repeat(async (isActive) => {
      try {
        const report = await request<TapReport>("tap", { body });
        if (isActive()) setState(({ data }) => ({ data: fold(data ?? initial, report) }));
      } catch (thrown) {
        const error = thrown as ApiError;
        if (isActive()) setState(({ data }) => ({ data, error }));
        if (error.status === 400 || error.status === 401) return undefined;
      }
      return TAP_INTERVAL_MS;
    });
    return () => {
      stop();
      // If this fails, the tap's lease ends it.
      request("tap", { body: { ...body, last: true }, bearer }).catch(() => {});
    };
  }, [json, bearer, rate, isPaused, initial, fold]);
  return state;
}
