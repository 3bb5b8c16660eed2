// Requests to the admin API of the node that has served the console.

import { persistentStore } from "../store";

const READ_TIMEOUT_MS = 30_000;
/** A change waits until a large configuration is compiled. */
const WRITE_TIMEOUT_MS = 120_000;

/** The bearer token. It is no cookie, so no other site can make the browser send it. */
export const token = persistentStore("sessionStorage", "corelane.token");

export class ApiError extends Error {
  /** The HTTP status, or 0 without a response. */
  readonly status: number;

  constructor(status: number, message: string) {
    super(message);
    this.status = status;
  }
}

export interface RequestOptions {
  /** With a body the method is POST. */
  body?: unknown;
  /** The method of a request without a body; by default GET. */
  method?: "DELETE";
  bearer?: string;
  timeoutMs?: number;
}

function errorMessage(status: number, text: string): string {
  try {
    const { message, errors = [] }: { message: string; errors?: { text: string }[] } = JSON.parse(text);
    return [message, ...errors.map((error) => error.text)].filter(Boolean).join("; ");
  } catch {
    return text.trim().slice(0, 300) || `The node has responded with status ${status}.`;
  }
}

/** Calls a route below `/api/v1/`. Throws only `ApiError`. */
export async function request<T>(path: string, options: RequestOptions = {}): Promise<T> {
  const { body, method, bearer = token.value } = options;
  const isPost = body !== undefined;
  let response: Response;
  let text: string;
  try {
    response = await fetch(`/api/v1/${path}`, {
      method,
      ...(isPost && { method: "POST", body: JSON.stringify(body) }),
      headers: {
        ...(isPost && { "Content-Type": "application/json" }),
        ...(bearer && { Authorization: `Bearer ${bearer}` }),
      },
      cache: "no-store",
      signal: AbortSignal.timeout(options.timeoutMs ?? (isPost || method ? WRITE_TIMEOUT_MS : READ_TIMEOUT_MS)),
    });
    text = await response.text();
  } catch {
    throw new ApiError(0, "The node does not respond.");
  }
  if (!response.ok) throw new ApiError(response.status, errorMessage(response.status, text));
  try {
    return JSON.parse(text);
  } catch {
    throw new ApiError(response.status, "The response is not JSON. Is this the admin port of a node?");
  }
}
