// Reads lists page by page.

import { read } from "./keys.js";
import type { Nodes } from "./nodes.js";
import { jsonWith } from "./readers.js";
import { type Query, target } from "./target.js";
import { Lifetime, type Stopwatch } from "./time.js";
import { type Entry, type Row, entryIn } from "./values.js";

export interface Range {
  prefix?: string;
  from?: string;
  before?: string;
  reverse?: boolean;
}

/** What the field of an index is compared with. A `Date` stands for its ISO text. */
export type Term = string | number | bigint | boolean | Date;

export interface Conditions {
  equals?: Term;
  starts?: string;
  from?: Term;
  before?: Term;
  /** Only keys that begin so. */
  prefix?: string;
  reverse?: boolean;
}

interface List {
  segments: string[];
  query: Query;
  /** The member of a page that has the rows. */
  member: "keys" | "ids" | "files" | "jobs";
  signal?: AbortSignal;
}

/** An entry of a list, which may have expired by the time its reader takes it. */
export interface Listed<T> {
  entry: Entry<T>;
  lifetime: Lifetime;
}

interface Page<R> extends Record<List["member"], R[]> {
  next: string | null;
  next_b64?: string;
}

/** Each row, with the time since its page was asked for. */
export async function* rowsOf<R>(
  nodes: Nodes,
  { segments, query, member, signal }: List,
): AsyncGenerator<[R, Stopwatch]> {
  for (let cursor: Query = {}; ;) {
    const path = target(segments, { ...query, ...cursor });
    const { body: page, sent } = await nodes.send(
      { method: "GET", target: path, retry: "safe", signal },
      jsonWith<Page<R>>(member),
    );
    for (const row of page[member]) yield [row, sent];
    if (!page.next && !page.next_b64) return;
    cursor = page.next_b64 ? { after_b64: page.next_b64 } : { after: page.next };
  }
}

/** It leaves out keys that are not text. */
export async function* listedIn<T>(
  nodes: Nodes,
  bucket: string,
  query: Query,
  signal?: AbortSignal,
): AsyncGenerator<Listed<T>> {
  type Keyed = Row & { key?: string; etag: string; expires_in_ms?: number; siblings?: Row[] };
  for await (const [row, sent] of rowsOf<Keyed>(nodes, {
    segments: ["kv", bucket],
    query: { ...query, values: true },
    member: "keys",
    signal,
  })) {
    if (row.key !== undefined)
      yield {
        entry: await entryIn<T>(row.key, row.etag, row),
        lifetime: new Lifetime(sent, row.expires_in_ms ?? Infinity),
      };
  }
}

/** The entry while it is certain to live. After that, what the key holds now. */
export function living<T>(
  nodes: Nodes,
  bucket: string,
  { entry, lifetime }: Listed<T>,
  signal?: AbortSignal,
): Promise<Entry<T> | undefined> {
  return lifetime.isCertain()
    ? Promise.resolve({ ...entry, ...lifetime.asField() })
    : read<T>(nodes, bucket, entry.key, signal);
}

export async function* entriesOf<T>(
  nodes: Nodes,
  bucket: string,
  query: Query,
  signal?: AbortSignal,
): AsyncGenerator<Entry<T>> {
  for await (const listed of listedIn<T>(nodes, bucket, query, signal)) {
    const now = await living(nodes, bucket, listed, signal);
    // A newer value may no longer fit the query.
    if (now && (now.etag === listed.entry.etag || query.index === undefined)) yield now;
  }
}
