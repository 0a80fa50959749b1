// The stream of a bucket's changes. It is read with `fetch`, because `EventSource` cannot send a token.

import { Refused, Unavailable, isFinal, refusal } from "./errors.js";
import { Deadline, type Nodes, reasonOf, sleep } from "./nodes.js";
import { type Row, hasValue, valueIn } from "./values.js";

/**
 * After `reset` any key may have changed. `lost` says that the stream broke off: changes go unheard until the next `reset`.
 * A `put` has its `value` if you asked for values, unless that is above 64 KiB or has siblings.
 */
export type WatchEvent<T = unknown> =
  | { kind: "reset" | "lost" }
  | { kind: "put" | "delete"; key: string; presence: boolean; value?: T };

interface Data extends Row {
  key?: string;
  deleted?: boolean;
  presence?: boolean;
  nodes?: string[];
}

// A node sends a beat every 5 s.
const SILENCE_MS = 15_000;

async function* parse(response: Response, deadline: Deadline): AsyncGenerator<[string, Data]> {
  const reader = (response.body as ReadableStream<BufferSource>).pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    deadline.set(SILENCE_MS);
    const { value, done } = await reader.read();
    // The time that the caller takes for an event is no silence.
    deadline.set(undefined);
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop() ?? "";
    for (const lines of events.map((event) => event.split("\n"))) {
      const field = (name: string): string | undefined => lines.find((line) => line.startsWith(name))?.slice(name.length);
      yield [field("event: ") ?? "", JSON.parse(field("data: ") || "{}") as Data];
    }
  }
}

export async function* follow<T>(nodes: Nodes, target: string, signal?: AbortSignal): AsyncGenerator<WatchEvent<T>> {
  let giveUpAt = performance.now() + nodes.timeout;
  while (!signal?.aborted) {
    const [url, deadline] = [nodes.best(), new Deadline(signal).set(SILENCE_MS)];
    let [wasHeard, others] = [false, [] as string[]];
    try {
      const response = await nodes.fetch(url + target, { signal: deadline.signal });
      if (!response.ok) throw await refusal(response);
      for await (const [name, data] of parse(response, deadline)) {
        [wasHeard, giveUpAt] = [true, Infinity];
        if (name === "reset") yield { kind: "reset" };
        if (name === "end") others = data.nodes ?? [];
        if (name === "change" && data.key !== undefined) {
          const value = hasValue(data) ? { value: (await valueIn(data)) as T } : {};
          yield { kind: data.deleted ? "delete" : "put", key: data.key, presence: data.presence ?? false, ...value };
        }
      }
    } catch (cause) {
      if (cause instanceof Refused && isFinal(cause)) throw cause;
      if (performance.now() > giveUpAt && !signal?.aborted) {
        throw new Unavailable(`GET ${target}: the last try, at ${url}, ended with: ${reasonOf(cause)}`, { cause });
      }
    } finally {
      deadline.end();
    }
    if (signal?.aborted) return;
    nodes.demote(url, others);
    if (wasHeard) yield { kind: "lost" };
    await sleep(100 + Math.random() * 400, signal);
  }
}
