// The content of a body. The runtime has no `ReadableStream`: its own bodies are one chunk, and it drains a bundled stream.

import { missingMember } from "./missing.js";
import { native } from "./native.js";
import { bytesOf } from "./text.js";

/** @typedef {Bytes | (() => Promise<Uint8Array>)} Source A function drains a stream. */
/** @typedef {{ bytes: Source | undefined }} Content Reading removes the bytes, for all that share it. */
/** @typedef {{ read(): Promise<IteratorResult<unknown>>, cancel?(): unknown }} Reader */
/** @typedef {AsyncIterable<unknown> & { getReader?(): Reader }} Stream */

/** An endless stream must fail before the app's memory does. */
const DRAINED_BYTES_MAX = 16 << 20;

/** @type {(bytes: Bytes) => Uint8Array} */
export const asArray = (bytes) => (typeof bytes === "string" ? native.encode(bytes) : bytes);

/** @type {(pieces: Bytes[]) => Uint8Array} */
export function concat(pieces) {
  const arrays = pieces.map(asArray);
  const all = new Uint8Array(arrays.reduce((sum, array) => sum + array.length, 0));

  let offset = 0;
  for (const array of arrays) {
    all.set(array, offset);
    offset += array.length;
  }
  return all;
}

/** @type {(content: Content) => Source} */
export function unread({ bytes }) {
  if (bytes === undefined) throw new TypeError("the body has already been read");
  return bytes;
}

/** @type {(content: Content | null) => Source} */
export function take(content) {
  if (!content) return "";
  const bytes = unread(content);
  content.bytes = undefined;
  return bytes;
}

/** @type {<T>(content: Content | null, convert: (bytes: Bytes) => T) => Promise<T>} */
export async function read(content, convert) {
  const source = take(content);
  return convert(typeof source === "function" ? await source() : source);
}

/** @type {(content: Content | null) => Content | null} */
export function copy(content) {
  if (!content) return null;
  const source = unread(content);
  return { bytes: typeof source === "function" ? source : source.slice() };
}

/**
 * @param {object} value
 * @returns {value is Stream}
 */
export const isStream = (value) =>
  Symbol.asyncIterator in value || typeof Reflect.get(value, "getReader") === "function";

/** @type {(stream: Stream) => Promise<Bytes[]>} */
async function drain(stream) {
  const reader = stream.getReader?.();
  const iterator = reader
    ? { next: () => reader.read(), return: () => reader.cancel?.() }
    : stream[Symbol.asyncIterator]();
  const chunks = [];
  let size = 0;

  for (let step = await iterator.next(); !step.done; step = await iterator.next()) {
    // A copy, because the stream may reuse its buffer.
    const chunk = typeof step.value === "string" ? step.value : bytesOf(step.value).slice();
    chunks.push(chunk);
    size += chunk.length;
    if (size > DRAINED_BYTES_MAX) {
      await iterator.return?.();
      throw new RangeError("a stream may have 16 MiB, because a body is read to its end before it is sent");
    }
  }
  return chunks;
}

/** @type {(stream: Stream) => Content} */
export let contentOfStream;

/** Stands where the standard has a `ReadableStream`. */
export class BodyStream {
  #content;
  #isLocked = false;

  static {
    contentOfStream = (stream) => {
      if (#content in stream) return stream.#content;
      /** @type {Promise<Bytes[]> | undefined} Clones of the body share it. */
      let chunks;
      return { bytes: async () => concat(await (chunks ??= drain(stream))) };
    };
  }

  /** @param {Content} content */
  constructor(content) {
    this.#content = content;
  }

  get [Symbol.toStringTag]() {
    return "ReadableStream";
  }
  get locked() {
    return this.#isLocked;
  }

  async cancel() {
    this.#content.bytes = undefined;
  }

  /** @type {(options?: { mode?: unknown }) => Reader & { releaseLock(): void }} */
  getReader(options) {
    if (options?.mode !== undefined) throw new TypeError("Ringfort lacks byob readers");
    if (this.#isLocked) throw new TypeError("the body already has a reader");
    unread(this.#content);
    this.#isLocked = true;

    return {
      read: async () => {
        const value = this.#content.bytes === undefined ? [] : await read(this.#content, asArray);
        return value.length > 0 ? { value, done: false } : { value: undefined, done: true };
      },
      cancel: () => this.cancel(),
      releaseLock: () => {
        this.#isLocked = false;
      },
    };
  }

  async *[Symbol.asyncIterator]() {
    const bytes = await read(this.#content, asArray);
    if (bytes.length > 0) yield bytes;
  }
}

for (const name of ["pipeThrough", "pipeTo", "tee"]) {
  Object.defineProperty(
    BodyStream.prototype,
    name,
    missingMember("Ringfort lacks pipeThrough, pipeTo and tee; read the body with bytes() or getReader()"),
  );
}
