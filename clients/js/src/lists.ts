// Reads lists page by page. A row does not say when it expires, so an old page is read again.

import type { Nodes } from "./nodes.js";
import { jsonWith } from "./readers.js";
import { type Query, target } from "./target.js";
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

interface List<R, T> {
  segments: string[];
  query: Query;
  /** The member of a page that has the rows. */
  member: "keys" | "ids";
  /** Undefined leaves the row out. */
  nameOf: (row: R) => string | undefined;
  convert: (name: string, row: R) => T | Promise<T>;
  signal?: AbortSignal;
}

interface Page<R> extends Record<"keys" | "ids", R[]> {
  next: string | null;
  next_b64?: string;
}

const ROWS_MAX = 1000;
/** How long a page may wait for its reader. */
const KEEP_MS = 250;
/** The time that the first page may take to arrive. A later one may take as long as the one before. */
const TRAVEL_MS = 1000;
/** No try lasts longer, unless the process was frozen. */
const TRAVEL_MAX_MS = 5000;

export async function* rowsOf<R, T>(nodes: Nodes, { segments, query, member, nameOf, convert, signal }: List<R, T>): AsyncGenerator<T> {
  // An index has cursors only between pages, so its list goes back to the last one and skips these.
  const given = new Set<string>();
  let cursor: Query = {};
  let limit = ROWS_MAX;
  let travel = TRAVEL_MS;
  pages: for (;;) {
    const path = target(segments, { ...query, ...cursor, limit });
    const { body: page, sent } = await nodes.send({ method: "GET", target: path, retry: "safe", signal }, jsonWith<Page<R>>(member));
    const travelled = sent.elapsed();
    const oldAfter = Math.min(travelled, travel) + KEEP_MS;
    travel = Math.min(Math.max(travelled, TRAVEL_MS), TRAVEL_MAX_MS);
    for (const row of page[member]) {
      const name = nameOf(row);
      if (name === undefined || given.has(name)) continue;
      const item = await convert(name, row);
      if (sent.elapsed() > oldAfter) {
        limit = Math.ceil(limit / 4);
        continue pages;
      }
      yield item;
      if (query.index === undefined) cursor = { after: name };
      else given.add(name);
    }
    if (!page.next && !page.next_b64) return;
    cursor = page.next_b64 ? { after_b64: page.next_b64 } : { after: page.next };
    for (const row of page[member]) given.delete(nameOf(row) ?? "");
    // A page settles at the size that its reader takes in time.
    if (sent.elapsed() <= oldAfter) limit = Math.min(2 * limit, ROWS_MAX);
  }
}

export function entriesOf<T>(nodes: Nodes, bucket: string, query: Query, signal?: AbortSignal): AsyncGenerator<Entry<T>> {
  // Without this, a value that is slow to unpack would make its page old each time.
  let last: Entry<T> | undefined;
  return rowsOf<Row & { key?: string; etag: string; siblings?: Row[] }, Entry<T>>(nodes, {
    segments: ["kv", bucket],
    query: { ...query, values: true },
    member: "keys",
    nameOf: (row) => row.key,
    convert: async (key, row) => {
      if (last?.key !== key || last.etag !== row.etag) last = await entryIn(key, row.etag, row);
      return last;
    },
    signal,
  });
}
