// Reads the version of a document that is in force, and waits for the next one.

import { Refused, Unavailable, retryAfter, unless } from "./errors.js";
import type { Nodes, Request } from "./nodes.js";
import { patiently } from "./pauses.js";
import { storedBytes } from "./readers.js";
import { duration, target } from "./target.js";
import { sleep } from "./time.js";
import { strongEtag, valueOf } from "./values.js";

export interface Document<T = unknown> {
  version: number;
  value: T;
  since: Date;
  /** For a read with `at`: this answer never changes. */
  isFinal: boolean;
}

/** By default nginx ends a request after 60 s of silence. */
const WAIT_MS = 50_000;
/** Keeps the loop slow if something answers at once and names no pause. */
const ROUND_MS = 500;

export function etagOf(version: number): string {
  if (!Number.isSafeInteger(version)) throw new TypeError(`a version is a whole number, not ${String(version)}`);
  return `"${version}"`;
}

/** Undefined if the caller has this version already. */
async function documentIn<T>(response: Response): Promise<Document<T> | undefined> {
  const { status, headers } = response;
  if (status === 304) return undefined;
  const version = Number(/^"(\d+)/.exec(strongEtag(headers.get("ETag") ?? ""))?.[1]);
  const since = new Date(headers.get("Ringfort-From") ?? "");
  if (!version || Number.isNaN(since.getTime()))
    throw new Error("the answer lacks the document's `ETag` or `Ringfort-From`");
  return {
    version,
    value: valueOf(await storedBytes(response), headers) as T,
    since,
    isFinal: headers.get("Ringfort-Final") === "true",
  };
}

export async function inForce<T>(
  nodes: Nodes,
  name: string,
  at?: Date,
  signal?: AbortSignal,
): Promise<Document<T> | undefined> {
  const request: Request = { method: "GET", target: target(["documents", name], { at }), retry: "safe", signal };
  return (await unless("no_version", nodes.send(request, documentIn<T>)))?.body;
}

export async function changed<T>(
  nodes: Nodes,
  name: string,
  known: number | undefined,
  signal?: AbortSignal,
): Promise<Document<T> | undefined> {
  const request: Request = {
    method: "GET",
    target: target(["documents", name], { wait: duration(WAIT_MS) }),
    retry: "safe",
    headers: known === undefined ? {} : { "If-None-Match": etagOf(known) },
    wait: WAIT_MS,
    signal,
  };
  // This read has the timeout, so that a wrong address does not look like a quiet document.
  const first = await inForce<T>(nodes, name, undefined, signal);
  if (first?.version !== known) return first;
  while (!signal?.aborted) {
    const began = performance.now();
    let pause: number;
    try {
      const { body, headers } = await patiently(() => nodes.send(request, documentIn<T>), signal);
      if (body && body.version !== known) return body;
      pause = retryAfter(headers);
    } catch (error) {
      if (!(error instanceof Refused && error.code === "no_version")) throw error;
      if (known !== undefined) return undefined;
      pause = error.retryAfter;
    }
    await sleep(Math.max(pause, began + ROUND_MS - performance.now()), signal);
  }
  throw new Unavailable(`the wait for the document ${name} was aborted`);
}
