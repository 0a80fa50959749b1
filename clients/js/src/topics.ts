// Gives each message of a topic once, from the watch and from lists.

import { Unavailable } from "./errors.js";
import { confirm, read } from "./keys.js";
import { entriesOf } from "./lists.js";
import type { Nodes } from "./nodes.js";
import { patiently } from "./pauses.js";
import type { Entry } from "./values.js";
import { follow } from "./watch.js";

export interface Message<T = unknown> {
  key: string;
  value: T;
  /** When its TTL ends, by the clock of this device. */
  expires?: Date;
}

/** A subscriber lists its topic again after so many messages, and forgets those that have expired. */
const RELIST_AFTER = 10_000;
/** So many stored messages are confirmed at once. */
const GROUP = 16;

function messageOf<T>({ key, value, expires }: Partial<Message<T>> & { key: string }): Message<T> {
  return { key, value: value as T, ...(expires && { expires }) };
}

/** A list does not say when a message expires, so this asks for each one. It leaves out those that are gone. */
async function* living<T>(nodes: Nodes, bucket: string, listed: Entry<T>[], signal?: AbortSignal): AsyncGenerator<Message<T>> {
  for (let start = 0; start < listed.length; start += GROUP) {
    const group = listed.slice(start, start + GROUP);
    const answers = await Promise.all(group.map(({ key, etag }) => patiently(() => confirm(nodes, bucket, key, etag, signal), signal)));
    for (const [at, entry] of group.entries()) {
      const answer = answers[at];
      if (!answer) continue;
      const isGood = answer.isSame && answer.lifetime.isCertain();
      const message = isGood ? { ...entry, ...answer.lifetime.asField() } : await patiently(() => read<T>(nodes, bucket, entry.key, signal), signal);
      if (message) yield messageOf(message);
    }
  }
}

export async function* messagesOf<T>(nodes: Nodes, bucket: string, topic: string, signal?: AbortSignal): AsyncGenerator<Message<T>> {
  let known = new Set<string>();
  let relistAt = RELIST_AFTER;

  /** The whole topic, because a key may be stored after a later one. */
  async function unknownEntries(): Promise<Entry<T>[]> {
    const stillKnown = new Set<string>();
    const entries: Entry<T>[] = [];
    for await (const entry of entriesOf<T>(nodes, bucket, { prefix: topic }, signal)) {
      if (known.has(entry.key)) stillKnown.add(entry.key);
      else entries.push(entry);
    }
    known = stillKnown;
    return entries;
  }

  try {
    for await (const event of follow<T>(nodes, bucket, { prefix: topic, values: true, signal })) {
      if (event.kind === "put" && !event.presence && !known.has(event.key)) {
        const message = "value" in event ? event : await patiently(() => read<T>(nodes, bucket, event.key, signal), signal);
        known.add(event.key);
        if (message) yield messageOf(message);
      }
      if (event.kind !== "reset" && known.size < relistAt) continue;
      for await (const message of living(nodes, bucket, await patiently(unknownEntries, signal), signal)) {
        known.add(message.key);
        yield message;
      }
      relistAt = 2 * known.size + RELIST_AFTER;
    }
  } catch (error) {
    if (!(error instanceof Unavailable && signal?.aborted)) throw error;
  }
}
