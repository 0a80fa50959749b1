// The calls that a program makes.

import { type AppOptions, type AppResponse, type ObjectOptions, appPath, call, callMethod } from "./app.js";
import { type Document, changed, etagOf, inForce } from "./documents.js";
import { piecesOf } from "./download.js";
import { encode } from "./encode.js";
import { type FileInfo, type UploadOptions, changedFile, currentFile, filesIn, upload } from "./files.js";
import { read } from "./keys.js";
import { type Conditions, type Range, type Term, entriesOf } from "./lists.js";
import { Nodes, type Request } from "./nodes.js";
import { type Arrival, type Presence, type Present, presentIn, stayPresent } from "./presence.js";
import { Queue } from "./queues.js";
import { jsonWith, noContent } from "./readers.js";
import { checked, duration, keyOf, target } from "./target.js";
import { type TokenFunction, isToken } from "./token.js";
import { type Message, messagesOf } from "./topics.js";
import { uuid7 } from "./uuid.js";
import { type Entry, condition } from "./values.js";
import { type WatchEvent, type WatchOptions, follow, followApp } from "./watch.js";

export { Refused, TokenError, Unavailable, UnknownOutcome } from "./errors.js";
export type { Handler, Job } from "./jobs.js";
export type { Counts, DeadJob, JobOptions, PutResult, Queue, TakeOptions, WaitingJob, WorkOptions } from "./queues.js";
export type {
  AppOptions,
  AppResponse,
  Conditions,
  Document,
  Entry,
  FileInfo,
  Message,
  ObjectOptions,
  Presence,
  Present,
  Range,
  Term,
  UploadOptions,
  WatchEvent,
};

export interface Options {
  /** One node or several. The client finds the others, unless `discover` is false. */
  url: string | string[];
  /** A function is called before each request, so it should cache its token and renew it before it expires. */
  token: string | TokenFunction;
  /** For all tries of one request together; 20,000 ms by default. */
  timeout?: number;
  discover?: boolean;
}

export interface Abortable {
  /** Once it aborts, a read that fails is not tried again, and throws `Unavailable`. */
  signal?: AbortSignal;
}

/** A connection to a cluster. All times are in milliseconds. Keys that are not UTF-8 are left out of lists and watches. */
export class Client {
  readonly #nodes: Nodes;

  constructor({ url, token, timeout = 20_000, discover = true }: Options) {
    const urls = [url].flat().map((one) => String(one).replace(/\/+$/, ""));
    if (urls.length === 0 || !urls.every((one) => /^https?:\/\//.test(one) && URL.canParse(one))) {
      throw new TypeError(`give the URL of a node, such as https://n1.example:7480, not "${urls.join()}"`);
    }
    if (typeof token !== "function" && !isToken(token))
      throw new TypeError("give a token: one line of ASCII without spaces, or a function that returns one");
    this.#nodes = new Nodes(urls, typeof token === "string" ? token.trim() : token, timeout, discover);
  }

  /** Measures all nodes now, and returns them with the fastest first. The client does so every 30 s while it is in use. */
  async rank(): Promise<string[]> {
    await this.#nodes.rank();
    return [...this.#nodes.order];
  }

  /** Any other route, such as `/v1/buckets/NAME`, with the same failover. A write in doubt is not sent again. */
  async request(method: string, path: string, value?: unknown): Promise<Response> {
    const retry = method === "GET" ? "safe" : "once";
    const request: Request = { method, target: path, retry, ...(value === undefined ? {} : await encode(value)) };
    const answer = await this.#nodes.send(request, async (response) => {
      const bytes = await response.arrayBuffer();
      return new Response(bytes.byteLength ? bytes : null, response);
    });
    return answer.body;
  }

  /**
   * Calls a path such as `/app/readings?day=1`, and returns the app's response, whatever its status. A call in doubt is sent again only if
   * it is a GET or a HEAD.
   */
  async callApp<T = unknown>(
    method: string,
    path: string,
    value?: unknown,
    options: AppOptions = {},
  ): Promise<AppResponse<T>> {
    return call(this.#nodes, method.toUpperCase(), path, value, checked(options));
  }

  /** As `watch` with values, for a path whose handler returns `ctx.live`. A `put` that may have expired has no `value`. */
  watchApp<T = unknown>(path: string, options: Pick<WatchOptions, "signal"> = {}): AsyncGenerator<WatchEvent<T>> {
    return followApp(this.#nodes, path, checked(options).signal);
  }

  /** As `readFile`, for a path whose handler returns `ctx.file`. */
  async *readAppFile(
    path: string,
    options: { ifMatch?: string } & Abortable = {},
  ): AsyncGenerator<Uint8Array<ArrayBuffer>> {
    const { ifMatch, signal } = checked(options);
    yield* piecesOf({ nodes: this.#nodes, path: appPath(path), signal }, ifMatch);
  }

  /** Calls a method of one of the app's objects, and returns its result. A call in doubt is sent again only if it has a `once` key. */
  async callObject<T = unknown>(
    className: string,
    id: string,
    method: string,
    argument?: unknown,
    options: ObjectOptions = {},
  ): Promise<T> {
    return callMethod(this.#nodes, { class: className, id: keyOf(id), method, argument }, checked(options));
  }

  get<T = unknown>(bucket: string, key: string, { signal }: Abortable = {}): Promise<Entry<T> | undefined> {
    return read(this.#nodes, bucket, key, signal);
  }

  /** Stores a string, any form of bytes, or what JSON can hold; anything else throws. The conditions need a `strong` bucket. */
  async put(
    bucket: string,
    key: string,
    value: unknown,
    options: { ttl?: number; ifMatch?: string; ifAbsent?: boolean } = {},
  ): Promise<void> {
    const { body, headers } = await encode(value);
    if (options.ifAbsent) headers["If-None-Match"] = "*";
    const path = target(["kv", bucket, key], { ttl: duration(options.ttl) });
    await this.#write({
      method: "PUT",
      target: path,
      retry: "repeat",
      headers: { ...headers, ...condition(options.ifMatch) },
      body,
    });
  }

  async delete(bucket: string, key: string, { ifMatch }: { ifMatch?: string } = {}): Promise<void> {
    await this.#write({
      method: "DELETE",
      target: target(["kv", bucket, key]),
      retry: "repeat",
      headers: condition(ifMatch),
    });
  }

  /**
   * Changes fields in a `map` bucket. Below format level 4 a repeated `add` could count twice in a merged field, so a patch in doubt is
   * sent again only if you say that its fields are `strong`.
   */
  async patch(
    bucket: string,
    key: string,
    operations: object,
    { ttl, strong }: { ttl?: number; strong?: boolean } = {},
  ): Promise<void> {
    const path = target(["kv", bucket, key], { ttl: duration(ttl) });
    await this.#write({
      method: "PATCH",
      target: path,
      retry: strong ? "repeat" : "once",
      ...(await encode(operations)),
    });
  }

  async #write(request: Request, id = uuid7()): Promise<{ key?: string }> {
    const headers = { ...request.headers, "Idempotency-Key": id };
    return (await this.#nodes.send({ ...request, headers }, jsonWith<{ outcome: string; key?: string }>("outcome")))
      .body;
  }

  /** The keys of a range in byte order, with their values. Pages are read as you iterate. */
  async *scan<T = unknown>(bucket: string, options: Range & Abortable = {}): AsyncGenerator<Entry<T>> {
    const { prefix, from, before, reverse, signal } = checked(options);
    yield* entriesOf<T>(this.#nodes, bucket, { prefix, from, before, reverse }, signal);
  }

  /** The keys whose indexed field equals a term, starts with a text, or lies in a range, in the order of that field. */
  async *find<T = unknown>(
    bucket: string,
    index: string,
    options: Conditions & Abortable = {},
  ): AsyncGenerator<Entry<T>> {
    const { equals, starts, from, before, prefix, reverse, signal } = checked(options);
    if ("equals" in options && equals === undefined)
      throw new TypeError("`equals` is undefined, which would match every key");
    yield* entriesOf<T>(
      this.#nodes,
      bucket,
      { index: keyOf(index), equals, starts, from, before, prefix, reverse },
      signal,
    );
  }

  /** The version that holds now, or at that time. */
  async document<T = unknown>(name: string, options: { at?: Date } & Abortable = {}): Promise<Document<T> | undefined> {
    const { at, signal } = checked(options);
    return inForce(this.#nodes, name, at, signal);
  }

  /** Waits, also through outages, until another version than `known` holds. Undefined stands for no version, in both places. */
  waitForDocument<T = unknown>(
    name: string,
    known: number | undefined,
    { signal }: Abortable = {},
  ): Promise<Document<T> | undefined> {
    return changed(this.#nodes, name, known, signal);
  }

  /** Adds a version that holds from now or from `since`, and returns its number. */
  async putDocument(name: string, value: unknown, options: { since?: Date; ifMatch?: number } = {}): Promise<number> {
    const { since, ifMatch } = checked(options);
    const { body, headers } = await encode(value);
    if (ifMatch !== undefined) headers["If-Match"] = etagOf(ifMatch);
    // Without a condition, a late repeat could replace a version that somebody else has added meanwhile.
    const retry = ifMatch === undefined ? "once" : "repeat";
    const request: Request = {
      method: "PUT",
      target: target(["documents", name], { from: since }),
      retry,
      headers,
      body,
    };
    return (await this.#nodes.send(request, jsonWith<{ version: number }>("version"))).body.version;
  }

  /** Uploads to a `file` bucket. After a break it begins again at another node. */
  async putFile(
    bucket: string,
    key: string,
    source: Uint8Array | Blob,
    options: UploadOptions = {},
  ): Promise<FileInfo> {
    return upload({ nodes: this.#nodes, bucket, key, signal: checked(options).signal }, source, options);
  }

  /**
   * The pieces of one version; they are complete if the loop ends without an error. After a break it goes on at another node, or throws
   * `Refused` with 412 if the file was replaced meanwhile.
   */
  async *readFile(
    bucket: string,
    key: string,
    options: { ifMatch?: string } & Abortable = {},
  ): AsyncGenerator<Uint8Array<ArrayBuffer>> {
    const { ifMatch, signal } = checked(options);
    yield* piecesOf({ nodes: this.#nodes, path: target(["files", bucket, key]), signal }, ifMatch);
  }

  fileInfo(bucket: string, key: string, { signal }: Abortable = {}): Promise<FileInfo | undefined> {
    return currentFile({ nodes: this.#nodes, bucket, key, signal });
  }

  /** Waits, also through outages, until the file has another ETag than `known`. Undefined stands for no file, in both places. */
  waitForFile(
    bucket: string,
    key: string,
    known: string | undefined,
    { signal }: Abortable = {},
  ): Promise<FileInfo | undefined> {
    return changedFile({ nodes: this.#nodes, bucket, key, signal }, known);
  }

  /** The files with a prefix in byte order. Pages are read as you iterate. */
  async *listFiles(bucket: string, options: { prefix?: string } & Abortable = {}): AsyncGenerator<FileInfo> {
    const { prefix, signal } = checked(options);
    yield* filesIn(this.#nodes, bucket, prefix, signal);
  }

  async deleteFile(bucket: string, key: string, options: { ifMatch?: string } = {}): Promise<void> {
    const headers = condition(checked(options).ifMatch);
    await this.#nodes.send(
      { method: "DELETE", target: target(["files", bucket, key]), retry: "repeat", headers },
      noContent,
    );
  }

  /** Each changed key, until the signal aborts. It begins with `reset`, and moves to another node by itself. */
  watch<T = unknown>(bucket: string, options: WatchOptions = {}): AsyncGenerator<WatchEvent<T>> {
    return follow(this.#nodes, bucket, checked(options));
  }

  /** Appends a message to a topic, which is a prefix in a bucket. Returns its key. */
  async publish(bucket: string, topic: string, value: unknown): Promise<string> {
    // Before the value is read, so that the keys have the order of the calls.
    const id = uuid7();
    const path = target(["kv", bucket], { prefix: topic });
    return (await this.#write({ method: "POST", target: path, retry: "repeat", ...(await encode(value)) }, id))
      .key as string;
  }

  /** Each message of a topic once, and none after its expiry: first those that are stored, then new ones, also those that came during an outage. */
  subscribe<T = unknown>(bucket: string, topic: string, { signal }: Abortable = {}): AsyncGenerator<Message<T>> {
    return messagesOf(this.#nodes, bucket, topic, signal);
  }

  /** The jobs of a bucket of kind `queue`. This call sends no request. */
  queue<T = unknown>(name: string): Queue<T> {
    return new Queue(this.#nodes, name);
  }

  /** Arrives, and renews three times per `ttl` until `leave`. `onError` hears of failed renewals; the next one follows anyway. */
  arrive(bucket: string, id: string, options: Arrival = {}): Promise<Presence> {
    return stayPresent(this.#nodes, bucket, id, options);
  }

  /** The ids that are present, in byte order. `watch` tells of arrivals and departures. */
  present<T = unknown>(bucket: string, prefix?: string): AsyncGenerator<Present<T>> {
    return presentIn(this.#nodes, bucket, prefix);
  }
}
