// The stream of a bucket's changes, or of the app's `ctx.live`. It is read with `fetch`, because `EventSource` cannot send a token.

import { appPath, otherResponse } from "./app.js";
import { Refused, TokenError, Unavailable, isFinal, refusal } from "./errors.js";
import { confirm } from "./keys.js";
import { type Nodes, reasonOf } from "./nodes.js";
import { Pauses } from "./pauses.js";
import { isFromApp } from "./readers.js";
import { target } from "./target.js";
import { Deadline, Lifetime, Stopwatch, sleep } from "./time.js";
import { type Row, hasValue, valueIn } from "./values.js";

/**
 * After `reset` any key may have changed. `lost` says that the stream broke off: changes go unheard until the next `reset`.
 * A `put` has its `value` if you asked for values, unless that is above 64 KiB or has siblings.
 * `expires` goes by the clock of this device. A value that has expired before you take its event comes as `delete`.
 */
export type WatchEvent<T = unknown> =
  { kind: "reset" | "lost" } | { kind: "put" | "delete"; key: string; presence: boolean; value?: T; expires?: Date };

export interface WatchOptions {
  prefix?: string;
  values?: boolean;
  signal?: AbortSignal;
}

interface Source {
  path: string;
  /** Undefined for a stream of the app, whose bucket the caller neither knows nor may read. */
  bucket?: string;
}

interface Data extends Row {
  key?: string;
  etag?: string;
  expires?: string;
  at?: string;
  deleted?: boolean;
  presence?: boolean;
  nodes?: string[];
  reason?: string;
}

// A node sends a beat every 5 s.
const SILENCE_MS = 15_000;

async function* parse(response: Response, deadline: Deadline): AsyncGenerator<[string, Data]> {
  const reader = (response.body as ReadableStream<BufferSource>).pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ;) {
    deadline.set(SILENCE_MS);
    const { value, done } = await reader.read();
    // The time that the caller takes for an event is no silence.
    deadline.set(undefined);
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop() ?? "";
    for (const lines of events.map((event) => event.split("\n"))) {
      const field = (name: string): string | undefined =>
        lines.find((line) => line.startsWith(name))?.slice(name.length);
      yield [field("event: ") ?? "", JSON.parse(field("data: ") || "{}") as Data];
    }
  }
}

/** The latest time that the clock of a stream's node can show. An event may have waited in a buffer for any time. */
class NodeClock {
  #ms: number;
  #since: Stopwatch;

  constructor(headers: Headers, sent: Stopwatch) {
    // `Date` has whole seconds. Without it the time is NaN, and no lifetime is certain.
    this.#ms = Date.parse(headers.get("Date") ?? "") + 1000;
    this.#since = sent;
  }

  lifetime(expires: string | undefined): Lifetime {
    return new Lifetime(this.#since, expires === undefined ? Infinity : Date.parse(expires) - this.#ms);
  }

  /** A beat may be old, so it only moves the time forward. That corrects a slow device, and the `Date` of a proxy. */
  beat(at: string): void {
    if (this.lifetime(at).isCertain()) this.learn(at, new Lifetime(new Stopwatch(), 0));
  }

  /** The node's clock shows `time` at the end of this lifetime. */
  learn(time: string, { since, ms }: Lifetime): void {
    this.#ms = Date.parse(time) - ms;
    this.#since = since;
  }
}

export async function* follow<T>(
  nodes: Nodes,
  bucket: string,
  { prefix, values, signal }: WatchOptions,
): AsyncGenerator<WatchEvent<T>> {
  yield* eventsOf<T>(nodes, { path: target(["changes", bucket], { prefix, values }), bucket }, signal);
}

export async function* followApp<T>(nodes: Nodes, path: string, signal?: AbortSignal): AsyncGenerator<WatchEvent<T>> {
  yield* eventsOf<T>(nodes, { path: appPath(path) }, signal);
}

async function* eventsOf<T>(
  nodes: Nodes,
  { path, bucket }: Source,
  signal?: AbortSignal,
): AsyncGenerator<WatchEvent<T>> {
  async function eventOf(key: string, data: Data, clock: NodeClock): Promise<WatchEvent<T> | undefined> {
    const subject = { key, presence: data.presence ?? false };
    if (data.deleted) return { kind: "delete", ...subject };
    const value = hasValue(data) ? { value: (await valueIn(data)) as T } : {};
    const lifetime = clock.lifetime(data.expires);
    if (data.expires === undefined || lifetime.isCertain())
      return { kind: "put", ...subject, ...value, ...lifetime.asField() };
    // The clock errs on the late side, so only a node can say that the value is gone.
    if (bucket === undefined) return { kind: "put", ...subject, ...lifetime.asField() };
    const now = await confirm(nodes, bucket, key, data.etag ?? "", signal);
    if (!now) return { kind: "delete", ...subject };
    if (now.isSame) clock.learn(data.expires, now.lifetime);
    // A value that has been replaced is left out, because the event of the new one follows.
    return now.isSame || !hasValue(data) ? { kind: "put", ...subject, ...value, ...now.lifetime.asField() } : undefined;
  }

  const pauses = new Pauses();
  let giveUpAt = performance.now() + nodes.timeout;
  let wasUnauthorized = false;
  for (let url = nodes.best(pauses); !signal?.aborted;) {
    const deadline = new Deadline(signal);
    let wasHeard = false;
    let isNodeHealthy = false;
    let others: string[] = [];
    let cause: unknown = "the answer has no events";
    try {
      const token = await nodes.currentToken(signal);

      deadline.set(SILENCE_MS);
      const sent = new Stopwatch();
      const response = await nodes.fetch(token, url + path, { signal: deadline.signal });
      if (!response.ok) throw await refusal(response);
      if (isFromApp(response) && !response.headers.get("Content-Type")?.startsWith("text/event-stream"))
        throw await otherResponse(response, "ctx.live");
      wasUnauthorized = false;

      const clock = new NodeClock(response.headers, sent);
      for await (const [name, data] of parse(response, deadline)) {
        if (!name) continue;
        wasHeard = true;
        giveUpAt = Infinity;
        if (name === "reset") yield { kind: "reset" };
        if (name === "beat" && data.at) clock.beat(data.at);
        if (name === "end") {
          others = data.nodes ?? [];
          isNodeHealthy = data.reason === "access" || data.reason === "renew";
        }
        const event = name === "change" && data.key !== undefined && (await eventOf(data.key, data, clock));
        if (event) yield event;
      }
    } catch (error) {
      // The token may have expired on its way to the node.
      if (
        error instanceof Refused &&
        error.status === 401 &&
        typeof nodes.token === "function" &&
        !wasHeard &&
        !wasUnauthorized
      ) {
        wasUnauthorized = true;
        continue;
      }

      if (error instanceof TokenError || (error instanceof Refused && isFinal(error))) throw error;
      // Each repeat would count towards a rollback of the app.
      if (bucket === undefined && error instanceof Refused && error.status === 500) throw error;
      cause = error;
    } finally {
      deadline.end();
    }
    if (signal?.aborted) return;
    if (!isNodeHealthy) nodes.demote(url, others);
    pauses.note(url, cause);
    const next = nodes.best(pauses);
    if (performance.now() + pauses.left(next) > giveUpAt) {
      throw new Unavailable(`GET ${path}: the last try, at ${url}, ended with: ${reasonOf(cause)}`, { cause });
    }
    if (wasHeard) yield { kind: "lost" };
    await sleep(pauses.left(next) + 100 + Math.random() * 400, signal);
    url = next;
  }
}
