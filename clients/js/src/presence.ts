// Keeps an id present, and lists those that are.

import { type Encoded, encode } from "./encode.js";
import { TokenError } from "./errors.js";
import { rowsOf } from "./lists.js";
import type { Nodes, Request } from "./nodes.js";
import { pauseAfter } from "./pauses.js";
import { jsonWith, noContent } from "./readers.js";
import { duration, target } from "./target.js";
import { sleep } from "./time.js";
import { type Row, decode } from "./values.js";

export interface Present<T = unknown> {
  id: string;
  /** `unknown` while the node of its last renewal is down. */
  state: "present" | "unknown";
  since: Date;
  value?: T;
}

export interface Presence {
  /** Ends the renewals, and departs at once. */
  leave(): Promise<void>;
}

export interface Arrival {
  value?: unknown;
  ttl?: number;
  onError?: (error: unknown) => void;
}

/** A node ignores the type of a presence's value: it would give the text `12` back as a number, and an empty one as none. */
function presenceBody(value: unknown): Promise<Encoded> {
  const isMistaken =
    typeof value === "string" &&
    (value === "" || !(decode(new TextEncoder().encode(value), "json") instanceof Uint8Array));
  return encode(isMistaken ? JSON.stringify(value) : value);
}

export async function stayPresent(
  nodes: Nodes,
  bucket: string,
  id: string,
  { value, ttl = 90_000, onError }: Arrival,
): Promise<Presence> {
  const left = new AbortController();
  const renewal: Request = {
    method: "PUT",
    target: target(["presence", bucket, id], { ttl: duration(ttl) }),
    retry: "repeat",
    each: Math.min(5000, ttl / 4),
    signal: left.signal,
    ...(value === undefined ? {} : await presenceBody(value)),
  };
  const renew = (): Promise<unknown> => nodes.send(renewal, jsonWith<{ id: string }>("id"));
  await renew();
  const renewals = (async (): Promise<void> => {
    for (let pause = 0; ;) {
      await sleep(Math.max(ttl / 3, pause), left.signal);
      if (left.signal.aborted) return;
      try {
        await renew();
        pause = 0;
      } catch (error) {
        pause = pauseAfter(error);
        if (left.signal.aborted) return;

        // An outage passes by itself, but a broken token function may not, so it is never silent.
        if (onError) onError(error);
        else if (error instanceof TokenError) console.error(error);
      }
    }
  })();
  const leave = async (): Promise<void> => {
    left.abort();
    // A renewal that is on its way would bring the id back.
    await renewals;
    await nodes.send({ method: "DELETE", target: target(["presence", bucket, id]), retry: "repeat" }, noContent);
  };
  return { leave };
}

export async function* presentIn<T>(nodes: Nodes, bucket: string, prefix?: string): AsyncGenerator<Present<T>> {
  type Listed = Row & Omit<Present, "since"> & { since: string };
  for await (const [row] of rowsOf<Listed>(nodes, {
    segments: ["presence", bucket],
    query: { prefix },
    member: "ids",
  })) {
    yield {
      id: row.id,
      state: row.state,
      since: new Date(row.since),
      value: ("value" in row ? row.value : row.text) as T,
    };
  }
}
