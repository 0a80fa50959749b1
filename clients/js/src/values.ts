// Turns the values in an answer into those of JavaScript.

/** A key with its value: parsed JSON, a string or a `Uint8Array`, by the content type. */
export interface Entry<T = unknown> {
  key: string;
  etag: string;
  /** Undefined if the key has `siblings`. */
  value: T;
  /** Its concurrent values, in a bucket of kind `siblings`. */
  siblings?: T[];
  /** When its TTL ends, by the clock of this device. */
  expires?: Date;
}

/** A value as lists, events and presence give it. */
export interface Row {
  content_type?: string;
  content_encoding?: string;
  value?: unknown;
  text?: string;
  value_b64?: string;
}

/** A stored value of 1 MiB can unpack to 1 GiB. */
const UNPACKED_BYTES_MAX = 32 * 1024 * 1024;

/** A proxy that compresses marks an ETag as weak, but a node compares `If-Match` exactly. */
export const strongEtag = (etag: string): string => etag.replace(/^W\//, "");

export const condition = (ifMatch?: string): Record<string, string> =>
  ifMatch === undefined ? {} : { "If-Match": strongEtag(String(ifMatch)) };

export function decode(bytes: Uint8Array, contentType: string): unknown {
  const kind = contentType.toLowerCase();
  // `curl -d` sends JSON as a form. Lists and events go by the same rule.
  const isJson = !kind || kind.includes("json") || kind.endsWith("urlencoded");
  if (!isJson && !kind.startsWith("text/")) return bytes;
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return isJson ? JSON.parse(text) : text;
  } catch {
    return bytes;
  }
}

export function valueOf(bytes: ArrayBuffer, headers: Headers): unknown {
  // A node serves types that a browser would execute under a harmless one.
  return decode(new Uint8Array(bytes), headers.get("Ringfort-Content-Type") ?? headers.get("Content-Type") ?? "");
}

export const hasValue = (row: Row): boolean => "value" in row || "text" in row || "value_b64" in row;

export const canUnpack = (coding: string): coding is "gzip" | "deflate" => coding === "gzip" || coding === "deflate";

/** Undefined if the bytes are not what their coding says, or unpack to too many. */
async function unpack(bytes: Uint8Array<ArrayBuffer>, coding: string): Promise<Uint8Array | undefined> {
  if (!canUnpack(coding)) return undefined;
  const reader = new Blob([bytes]).stream().pipeThrough(new DecompressionStream(coding)).getReader();
  const pieces: BlobPart[] = [];
  try {
    for (let size = 0; size <= UNPACKED_BYTES_MAX;) {
      const { value, done } = await reader.read();
      if (done) return new Uint8Array(await new Blob(pieces).arrayBuffer());
      pieces.push(value);
      size += value.length;
    }
    await reader.cancel();
    return undefined;
  } catch {
    return undefined;
  }
}

/** A value that cannot be read comes as its stored bytes, so that it does not hide the others. */
export async function valueIn(row: Row): Promise<unknown> {
  if ("value" in row) return row.value;
  const stored =
    row.text === undefined ? Uint8Array.fromBase64(row.value_b64 ?? "") : new TextEncoder().encode(row.text);
  const plain = row.content_encoding ? await unpack(stored, row.content_encoding.toLowerCase()) : stored;
  return plain ? decode(plain, row.content_type ?? "") : stored;
}

export async function entryIn<T>(key: string, etag: string, row: Row & { siblings?: Row[] }): Promise<Entry<T>> {
  if (!row.siblings) return { key, etag, value: (await valueIn(row)) as T };
  return { key, etag, value: undefined as T, siblings: (await Promise.all(row.siblings.map(valueIn))) as T[] };
}
