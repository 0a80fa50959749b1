// Turns the values in an answer into those of JavaScript.

/** A key with its value: parsed JSON, a string or a `Uint8Array`, by the content type. */
export interface Entry<T = unknown> {
  key: string;
  etag: string;
  /** Undefined if the key has `siblings`. */
  value: T;
  /** Its concurrent values, in a bucket of kind `siblings`. */
  siblings?: T[];
}

/** A value as lists, events and presence give it. */
export interface Row {
  content_type?: string;
  content_encoding?: string;
  value?: unknown;
  text?: string;
  value_b64?: string;
}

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

export const hasValue = (row: Row): boolean => "value" in row || "text" in row || "value_b64" in row;

export async function valueIn(row: Row): Promise<unknown> {
  if ("value" in row) return row.value;
  let bytes = row.text === undefined ? Uint8Array.from(atob(row.value_b64 ?? ""), (char) => char.charCodeAt(0)) : new TextEncoder().encode(row.text);
  if (row.content_encoding === "gzip" || row.content_encoding === "deflate") {
    const plain = new Blob([bytes]).stream().pipeThrough(new DecompressionStream(row.content_encoding));
    bytes = new Uint8Array(await new Response(plain).arrayBuffer());
  }
  return decode(bytes, row.content_type ?? "");
}

export async function entryIn<T>(key: string, etag: string, row: Row & { siblings?: Row[] }): Promise<Entry<T>> {
  if (!row.siblings) return { key, etag, value: (await valueIn(row)) as T };
  return { key, etag, value: undefined as T, siblings: (await Promise.all(row.siblings.map(valueIn))) as T[] };
}
