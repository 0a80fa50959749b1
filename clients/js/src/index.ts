// The calls that a program makes.

import { type Encoded, encode } from "./encode.js";
import { Refused, Unavailable } from "./errors.js";
import { Nodes, type Request, sleep } from "./nodes.js";
import { checked, duration, target } from "./target.js";
import { uuid7 } from "./uuid.js";
import { type Entry, type Row, decode, entryIn } from "./values.js";
import { type WatchEvent, follow } from "./watch.js";

export { Refused, Unavailable, UnknownOutcome } from "./errors.js";
export type { Entry, WatchEvent };

export interface Options {
  /** One node or several. The client finds the others, unless `discover` is false. */
  url: string | string[];
  token: string;
  /** For all tries of one request together; 20,000 ms by default. */
  timeout?: number;
  discover?: boolean;
}

export interface Range {
  prefix?: string;
  from?: string;
  before?: string;
  reverse?: boolean;
}

export interface Present<T = unknown> {
  id: string;
  /** `unknown` while the node of its last renewal is down. */
  state: "present" | "unknown";
  since: Date;
  value?: T;
}

export interface Abortable {
  /** Once it aborts, a read that fails is not tried again, and throws `Unavailable`. */
  signal?: AbortSignal;
}

export interface Presence {
  /** Ends the renewals, and departs at once. */
  leave(): Promise<void>;
}

interface Page {
  keys: (Row & { key?: string; etag: string; siblings?: Row[] })[];
  next: string | null;
  next_b64?: string;
}

/** A subscriber lists its topic again after so many messages, and forgets those that have expired. */
const RELIST_AFTER = 10_000;

/** A node ignores the type of a presence's value: it would give the text `12` back as a number, and an empty one as none. */
function presenceBody(value: unknown): Promise<Encoded> {
  const isMistaken = typeof value === "string" && (value === "" || !(decode(new TextEncoder().encode(value), "json") instanceof Uint8Array));
  return encode(isMistaken ? JSON.stringify(value) : value);
}

/** A connection to a cluster. All times are in milliseconds. Keys that are not UTF-8 are left out of lists and watches. */
export class Client {
  readonly #nodes: Nodes;

  constructor({ url, token, timeout = 20_000, discover = true }: Options) {
    const urls = [url].flat().map((one) => String(one).replace(/\/+$/, ""));
    if (urls.length === 0 || !urls.every((one) => /^https?:\/\//.test(one) && URL.canParse(one))) {
      throw new TypeError(`give the URL of a node, such as https://n1.example:7480, not "${urls.join()}"`);
    }
    if (!token || !/^[!-~]+$/.test(token.trim())) throw new TypeError("give a token: one line of ASCII without spaces");
    this.#nodes = new Nodes(urls, token.trim(), timeout, discover);
  }

  /** Measures all nodes now, and returns them with the fastest first. The client does so every 30 s while it is in use. */
  async rank(): Promise<string[]> {
    await this.#nodes.rank();
    return [...this.#nodes.order];
  }

  /** Any other route, such as `/v1/buckets/NAME`, with the same failover. A write in doubt is not sent again. */
  async request(method: string, path: string, value?: unknown): Promise<Response> {
    const retry = method === "GET" ? "safe" : "once";
    return this.#nodes.send({ method, target: path, retry, ...(value === undefined ? {} : await encode(value)) });
  }

  async get<T = unknown>(bucket: string, key: string, { signal }: Abortable = {}): Promise<Entry<T> | undefined> {
    try {
      const response = await this.#nodes.send({ method: "GET", target: target(["kv", bucket, key]), retry: "safe", signal });
      const { headers, status } = response;
      const etag = headers.get("ETag") ?? "";
      if (status === 300) return await entryIn(key, etag, (await response.json()) as { siblings: Row[] });
      // A node serves types that a browser would execute under a harmless one.
      const kind = headers.get("Ringfort-Content-Type") ?? headers.get("Content-Type") ?? "";
      return { key, etag, value: decode(new Uint8Array(await response.arrayBuffer()), kind) as T };
    } catch (error) {
      if (error instanceof Refused && error.code === "no_such_key") return undefined;
      throw error;
    }
  }

  /** Stores a string, any form of bytes, or what JSON can hold; anything else throws. The conditions need a `strong` bucket. */
  async put(bucket: string, key: string, value: unknown, options: { ttl?: number; ifMatch?: string; ifAbsent?: boolean } = {}): Promise<void> {
    const { body, headers } = await encode(value);
    if (options.ifMatch !== undefined) headers["If-Match"] = options.ifMatch;
    if (options.ifAbsent) headers["If-None-Match"] = "*";
    await this.#write("PUT", target(["kv", bucket, key], { ttl: duration(options.ttl) }), headers, body);
  }

  async delete(bucket: string, key: string, { ifMatch }: { ifMatch?: string } = {}): Promise<void> {
    await this.#write("DELETE", target(["kv", bucket, key]), ifMatch === undefined ? {} : { "If-Match": ifMatch });
  }

  #write(method: string, target: string, headers: Record<string, string>, body?: BodyInit): Promise<Response> {
    return this.#nodes.send({ method, target, retry: "repeat", headers: { "Idempotency-Key": uuid7(), ...headers }, body });
  }

  /** The keys of a range in byte order, with their values. Pages are read as you iterate. */
  async *scan<T = unknown>(bucket: string, options: Range & Abortable = {}): AsyncGenerator<Entry<T>> {
    const { prefix, from, before, reverse, signal } = checked(options);
    for (let next = {}; ; ) {
      const path = target(["kv", bucket], { prefix, from, before, reverse, values: true, ...next });
      const response = await this.#nodes.send({ method: "GET", target: path, retry: "safe", signal });
      const page = (await response.json()) as Page;
      for (const row of page.keys) if (row.key !== undefined) yield await entryIn<T>(row.key, row.etag, row);
      if (!page.next && !page.next_b64) return;
      next = page.next_b64 ? { after_b64: page.next_b64 } : { after: page.next };
    }
  }

  /** Each changed key, until the signal aborts. It begins with `reset`, and moves to another node by itself. */
  watch<T = unknown>(bucket: string, options: { prefix?: string; values?: boolean; signal?: AbortSignal } = {}): AsyncGenerator<WatchEvent<T>> {
    const { prefix, values, signal } = checked(options);
    return follow(this.#nodes, target(["changes", bucket], { prefix, values }), signal);
  }

  /** Appends a message to a topic, which is a prefix in a bucket. Returns its key. */
  async publish(bucket: string, topic: string, value: unknown): Promise<string> {
    // Before the value is read, so that the keys have the order of the calls.
    const id = uuid7();
    const { body, headers } = await encode(value);
    const response = await this.#write("POST", target(["kv", bucket], { prefix: topic }), { ...headers, "Idempotency-Key": id }, body);
    return ((await response.json()) as { key: string }).key;
  }

  /** Each message of a topic once: first those that are stored, then new ones, also those that came during an outage. */
  async *subscribe<T = unknown>(bucket: string, topic: string, { signal }: { signal?: AbortSignal } = {}): AsyncGenerator<{ key: string; value: T }> {
    const known = new Set<string>();
    let relistAt = RELIST_AFTER;
    for await (const event of this.watch<T>(bucket, { prefix: topic, values: true, signal })) {
      if (event.kind === "put" && !event.presence && !known.has(event.key)) {
        const message = "value" in event ? event : await this.#patiently(() => this.get<T>(bucket, event.key, { signal }), signal);
        known.add(event.key);
        if (message) yield { key: event.key, value: message.value as T };
      }
      if (event.kind !== "reset" && known.size < relistAt) continue;
      // The whole topic, because a key may be stored after a later one.
      const stored = await this.#patiently(async () => {
        const all = new Map<string, T | undefined>();
        for await (const { key, value } of this.scan<T>(bucket, { prefix: topic, signal })) all.set(key, known.has(key) ? undefined : value);
        return all;
      }, signal);
      if (!stored) return;
      for (const [key, value] of stored) if (!known.has(key)) yield { key, value: value as T };
      known.clear();
      for (const key of stored.keys()) known.add(key);
      relistAt = 2 * known.size + RELIST_AFTER;
    }
  }

  async #patiently<T>(read: () => Promise<T>, signal?: AbortSignal): Promise<T | undefined> {
    while (!signal?.aborted) {
      try {
        return await read();
      } catch (error) {
        if (!(error instanceof Unavailable)) throw error;
      }
    }
    return undefined;
  }

  /** Arrives, and renews three times per `ttl` until `leave`. `onError` hears of failed renewals; the next one follows anyway. */
  async arrive(bucket: string, id: string, options: { value?: unknown; ttl?: number; onError?: (error: unknown) => void } = {}): Promise<Presence> {
    const { value, ttl = 90_000, onError } = options;
    const left = new AbortController();
    const renewal: Request = {
      method: "PUT",
      target: target(["presence", bucket, id], { ttl: duration(ttl) }),
      retry: "repeat",
      each: Math.min(5000, ttl / 4),
      signal: left.signal,
      ...(value === undefined ? {} : await presenceBody(value)),
    };
    await this.#nodes.send(renewal);
    const renewals = (async (): Promise<void> => {
      for (;;) {
        await sleep(ttl / 3, left.signal);
        if (left.signal.aborted) return;
        await this.#nodes.send(renewal).catch((error: unknown) => {
          if (!left.signal.aborted) onError?.(error);
        });
      }
    })();
    const leave = async (): Promise<void> => {
      left.abort();
      // A renewal that is on its way would bring the id back.
      await renewals;
      await this.#nodes.send({ method: "DELETE", target: target(["presence", bucket, id]), retry: "repeat" });
    };
    return { leave };
  }

  /** The ids that are present, in byte order. `watch` tells of arrivals and departures. */
  async *present<T = unknown>(bucket: string, prefix?: string): AsyncGenerator<Present<T>> {
    type Listed = { ids: (Row & Omit<Present, "since"> & { since: string })[]; next: string | null };
    for (let after: string | undefined; ; ) {
      const page = (await (await this.request("GET", target(["presence", bucket], { prefix, after }))).json()) as Listed;
      for (const row of page.ids) {
        yield { id: row.id, state: row.state, since: new Date(row.since), value: ("value" in row ? row.value : row.text) as T };
      }
      if (!page.next) return;
      after = page.next;
    }
  }
}
