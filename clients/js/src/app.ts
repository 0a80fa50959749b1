// Calls the cluster's app and its objects.

import { encode } from "./encode.js";
import { Refused, refusal } from "./errors.js";
import type { Nodes } from "./nodes.js";
import { appBytes, jsonWith } from "./readers.js";
import { valueOf } from "./values.js";

export interface AppResponse<T = unknown> {
  status: number;
  headers: Headers;
  /** Parsed JSON, a string or a `Uint8Array`, by the content type. Undefined for an empty body. */
  value: T;
}

export interface AppOptions {
  headers?: Record<string, string>;
  /** Once it aborts, a call that fails is not tried again. */
  signal?: AbortSignal;
}

export interface ObjectOptions {
  /** A repeat with the same method and key returns the first result, and does not run. */
  once?: string;
  /** Once it aborts, a call that fails is not tried again. */
  signal?: AbortSignal;
}

interface MethodCall {
  class: string;
  id: string;
  method: string;
  argument: unknown;
}

/** A call may wait for 5 s, and then run for 10 s. */
export const TRY_MS = 17_000;

export function appPath(path: string): string {
  // The second test sees where `..` leads.
  if (!path.startsWith("/app/") || !new URL(path, "http://node").pathname.startsWith("/app/"))
    throw new TypeError(`give a path below /app/, not "${path}"`);
  return path;
}

/** The error for a response of the handler that is not the wanted stream or file. */
export async function otherResponse(response: Response, wanted: "ctx.live" | "ctx.file"): Promise<Refused> {
  return response.ok
    ? new Refused(response.status, { detail: `the handler did not return ${wanted}` })
    : refusal(response);
}

export async function call<T>(
  nodes: Nodes,
  method: string,
  path: string,
  value: unknown,
  options: AppOptions,
): Promise<AppResponse<T>> {
  const encoded = value === undefined ? undefined : await encode(value);
  const body = encoded?.body;
  // It throws what `fetch` would, where a wrong header or a GET with a body would pass for a broken connection.
  new Request(new URL(appPath(path), "http://node"), { method, body, headers: options.headers });
  const headers = { ...(new Headers(options.headers).has("Content-Type") ? {} : encoded?.headers), ...options.headers };
  const retry = method === "GET" || method === "HEAD" ? "safe" : "once";
  const answer = await nodes.send(
    { method, target: path, retry, headers, body, each: TRY_MS, signal: options.signal, isForApp: true },
    appBytes,
  );
  return {
    status: answer.status,
    headers: answer.headers,
    value: (answer.body.byteLength ? valueOf(answer.body, answer.headers) : undefined) as T,
  };
}

export async function callMethod<T>(nodes: Nodes, fields: MethodCall, { once, signal }: ObjectOptions): Promise<T> {
  const encoded = await encode({ ...fields, once });
  const retry = typeof once === "string" ? "repeat" : "once";
  const read = jsonWith<{ result: T }>("result");
  return (await nodes.send({ method: "POST", target: "/v1/app/call", retry, ...encoded, each: TRY_MS, signal }, read))
    .body.result;
}
