// Gives each message of a topic once, from the watch and from lists.

import { Unavailable } from "./errors.js";
import { read } from "./keys.js";
import { type Listed, listedIn, living } from "./lists.js";
import type { Nodes } from "./nodes.js";
import { patiently } from "./pauses.js";
import { follow } from "./watch.js";

export interface Message<T = unknown> {
  key: string;
  value: T;
  /** When its TTL ends, by the clock of this device. */
  expires?: Date;
}

/** A subscriber lists its topic again after so many messages, and forgets those that have expired. */
const RELIST_AFTER = 10_000;

function messageOf<T>({ key, value, expires }: Partial<Message<T>> & { key: string }): Message<T> {
  return { key, value: value as T, ...(expires && { expires }) };
}

export async function* messagesOf<T>(
  nodes: Nodes,
  bucket: string,
  topic: string,
  signal?: AbortSignal,
): AsyncGenerator<Message<T>> {
  let known = new Set<string>();
  let relistAt = RELIST_AFTER;

  /** The whole topic, because a key may be stored after a later one. */
  async function unknownEntries(): Promise<Listed<T>[]> {
    const stillKnown = new Set<string>();
    const entries: Listed<T>[] = [];
    for await (const listed of listedIn<T>(nodes, bucket, { prefix: topic }, signal)) {
      if (known.has(listed.entry.key)) stillKnown.add(listed.entry.key);
      else entries.push(listed);
    }
    known = stillKnown;
    return entries;
  }

  try {
    for await (const event of follow<T>(nodes, bucket, { prefix: topic, values: true, signal })) {
      if (event.kind === "put" && !event.presence && !known.has(event.key)) {
        const message =
          "value" in event ? event : await patiently(() => read<T>(nodes, bucket, event.key, signal), signal);
        known.add(event.key);
        if (message) yield messageOf(message);
      }
      if (event.kind !== "reset" && known.size < relistAt) continue;
      for (const listed of await patiently(unknownEntries, signal)) {
        const message = await patiently(() => living(nodes, bucket, listed, signal), signal);
        known.add(listed.entry.key);
        if (message) yield messageOf(message);
      }
      relistAt = 2 * known.size + RELIST_AFTER;
    }
  } catch (error) {
    if (!(error instanceof Unavailable && signal?.aborted)) throw error;
  }
}
