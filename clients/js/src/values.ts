// Keys and values, as JavaScript has them and as HTTP carries them.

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

type Query = Record<string, string | number | boolean | undefined>;

export function target(segments: string[], query: Query = {}): string {
  // A URL cannot carry these, not even percent-encoded.
  if (segments.some((one) => one === "." || one === "..")) throw new TypeError("a key cannot be `.` or `..`");
  const given = Object.entries(query).filter(([, value]) => value !== undefined);
  const text = given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&");
  return `/v1/${segments.map(encodeURIComponent).join("/")}${text && "?"}${text}`;
}

export const duration = (ms: number | undefined): string | undefined => (ms === undefined ? ms : `${Math.round(ms)}ms`);

export function encode(value: unknown): { body: BodyInit; headers: Record<string, string> } {
  if (value instanceof Uint8Array) return { body: new Uint8Array(value), headers: { "Content-Type": "application/octet-stream" } };
  if (typeof value === "string") return { body: value, headers: { "Content-Type": "text/plain; charset=utf-8" } };
  const body = JSON.stringify(value) as string | undefined;
  if (body === undefined) throw new TypeError("a value must be a string, a Uint8Array, or something that JSON can hold");
  return { body, headers: { "Content-Type": "application/json" } };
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

let lastMs = 0;

/** A UUID of version 7. Each is above the one before, so that the messages of one publisher keep their order. */
export function uuid7(): string {
  lastMs = Math.max(lastMs + 1 / 4096, Date.now());
  const digits = (number: number, count: number): string => Math.floor(number).toString(16).padStart(count, "0");
  const random = crypto.getRandomValues(new Uint8Array(8)).map((byte, at) => (at ? byte : 0x80 | (byte & 0x3f)));
  const hex = `${digits(lastMs, 12)}7${digits((lastMs % 1) * 4096, 3)}${[...random].map((byte) => digits(byte, 2)).join("")}`;
  return hex.replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}
