// Reads one key, and knows how long its value lives.

import { Unavailable, unless } from "./errors.js";
import type { Answer, Nodes, Request } from "./nodes.js";
import { jsonWith, storedBytes } from "./readers.js";
import { keyOf, target } from "./target.js";
import { Lifetime } from "./time.js";
import { type Entry, type Row, canUnpack, entryIn, strongEtag, valueIn, valueOf } from "./values.js";

interface Living {
  lifetime: Lifetime;
}

/** One more read settles an expiry or a freeze. The others are for a key that is written all the time. */
const READS_MAX = 5;

function lifetimeOf({ headers, sent }: Answer<unknown>): Lifetime {
  return new Lifetime(sent, Number(headers.get("Ringfort-Expires-In-Ms") ?? Infinity));
}

/** Reads again while the answer is `"changed"`, or may have expired on its way. Undefined if the key has no value. */
async function whileInDoubt<T extends Living>(key: string, read: () => Promise<T | "changed">): Promise<T | undefined> {
  for (let reads = 0; reads < READS_MAX; reads++) {
    const found = await unless("no_such_key", read());
    if (found === undefined || (found !== "changed" && found.lifetime.isCertain())) return found;
  }
  throw new Unavailable(`the value of ${key} expired or changed during each of ${READS_MAX} reads`);
}

/** Undefined for a value that was stored compressed and that `fetch` cannot be trusted with: it takes half a gzip for a whole one. */
async function plainBody(response: Response): Promise<ArrayBuffer | undefined> {
  const coding = response.headers.get("Content-Encoding");
  // A proxy that compresses makes the ETag weak, adds `-gzip` to it, or drops it.
  const isByProxy = !/^"\w+"$/.test(response.headers.get("ETag") ?? "");
  if (!coding || isByProxy || response.status !== 200) return storedBytes(response);
  return canUnpack(coding.toLowerCase()) ? undefined : response.arrayBuffer().catch(() => undefined);
}

/** A batch gives the bytes as they are stored. The row has no `etag` if that read found no single value. */
async function storedRow(
  nodes: Nodes,
  bucket: string,
  key: string,
  signal?: AbortSignal,
): Promise<(Row & { etag?: string }) | undefined> {
  const body = JSON.stringify({ ops: [{ op: "get", bucket: keyOf(bucket), key: keyOf(key) }] });
  const request: Request = {
    method: "POST",
    target: "/v1/batch",
    retry: "safe",
    headers: { "Content-Type": "application/json" },
    body,
    signal,
  };
  const answer = await nodes.send(request, jsonWith<{ results: (Row & { etag?: string })[] }>("results"));
  return answer.body.results[0];
}

export function read<T>(
  nodes: Nodes,
  bucket: string,
  key: string,
  signal?: AbortSignal,
): Promise<Entry<T> | undefined> {
  const once = async (): Promise<(Living & { entry: Entry<T> }) | "changed"> => {
    const answer = await nodes.send(
      { method: "GET", target: target(["kv", bucket, key]), retry: "safe", signal },
      plainBody,
    );
    const { status, headers, body } = answer;
    const etag = strongEtag(headers.get("ETag") ?? "");
    const lifetime = lifetimeOf(answer);
    if (status === 300)
      return { lifetime, entry: await entryIn(key, etag, (await new Response(body).json()) as { siblings: Row[] }) };
    if (body) return { lifetime, entry: { key, etag, value: valueOf(body, headers) as T } };
    const row = await storedRow(nodes, bucket, key, signal);
    return row?.etag === etag ? { lifetime, entry: { key, etag, value: (await valueIn(row)) as T } } : "changed";
  };
  return whileInDoubt(key, once).then((found) => found && { ...found.entry, ...found.lifetime.asField() });
}

function etagOnly({ headers }: Response): Promise<string> {
  const etag = headers.get("ETag");
  return etag ? Promise.resolve(strongEtag(etag)) : Promise.reject(new Error("the answer has no ETag"));
}

/** Asks whether the key still has this ETag, and how long its value lives. Undefined if it has none. */
export function confirm(
  nodes: Nodes,
  bucket: string,
  key: string,
  etag: string,
  signal?: AbortSignal,
): Promise<(Living & { isSame: boolean }) | undefined> {
  const request: Request = {
    method: "GET",
    target: target(["kv", bucket, key]),
    retry: "safe",
    headers: { "If-None-Match": etag },
    signal,
  };
  return whileInDoubt(key, async () => {
    const answer = await nodes.send(request, etagOnly);
    return { lifetime: lifetimeOf(answer), isSame: answer.status === 304 || answer.body === etag };
  });
}
