// `TextEncoder` and `TextDecoder`, and the conversions of arguments that the other Web APIs share.

import { native } from "./native.js";

const NO_BYTES = new Uint8Array(0);

/** @type {(value: unknown) => string} */
export const wellFormed = (value) => `${value}`.toWellFormed();

/** @type {(text: string) => string} */
export const withoutBom = (text) => (text[0] === "\ufeff" ? text.slice(1) : text);

/** @type {(value: unknown) => value is object} */
export const isObject = (value) => (typeof value === "object" && value !== null) || typeof value === "function";

/**
 * @param {unknown} source
 * @returns {Uint8Array} A view, not a copy.
 */
export function bytesOf(source) {
  if (ArrayBuffer.isView(source)) return new Uint8Array(source.buffer, source.byteOffset, source.byteLength);
  if (source instanceof ArrayBuffer) return new Uint8Array(source);
  throw new TypeError("bytes must be an ArrayBuffer or a view of one");
}

/**
 * @param {object} init A record, or an iterable of pairs.
 * @returns {unknown[][]}
 */
export function pairsOf(init) {
  if (!(Symbol.iterator in init)) return Object.entries(init);
  return Array.from(/** @type {Iterable<Iterable<unknown>>} */ (init), (item) => {
    const pair = isObject(item) ? [...item] : [];
    if (pair.length !== 2) throw new TypeError("each pair needs a name and a value");
    return pair;
  });
}

/** @type {(byte: number | undefined) => boolean} */
const isContinuation = (byte = 0) => (byte & 0xc0) === 0x80;

/**
 * @param {Uint8Array} bytes
 * @returns {number} Their length without a last character that more bytes could complete.
 */
function completeLength(bytes) {
  let start = bytes.length - 1;
  while (start > bytes.length - 3 && isContinuation(bytes[start])) start--;
  const lead = bytes[start] ?? 0;
  const needed = lead >= 0xf0 ? 4 : lead >= 0xe0 ? 3 : 2;
  if (lead < 0xc2 || lead > 0xf4 || start + needed <= bytes.length) return bytes.length;
  // A valid beginning decodes to one U+FFFD; that of a surrogate or an overlong form to several.
  return native.decode("utf-8", bytes.subarray(start), false)?.length === 1 ? start : bytes.length;
}

export class TextEncoder {
  get encoding() {
    return "utf-8";
  }

  /** @param {unknown} text */
  encode(text = "") {
    return native.encode(`${text}`);
  }

  /**
   * @param {unknown} text
   * @param {Uint8Array} target
   * @returns {{ read: number, written: number }}
   */
  encodeInto(text, target) {
    if (!(target instanceof Uint8Array)) throw new TypeError("encodeInto needs a Uint8Array");
    // No code unit takes less than a byte, so the rest cannot fit.
    const bytes = native.encode(`${text}`.slice(0, target.length));
    let written = Math.min(bytes.length, target.length);
    while (isContinuation(bytes[written])) written--;
    const fitting = bytes.subarray(0, written);
    target.set(fitting);
    return { read: native.decode("utf-8", fitting, false)?.length ?? 0, written };
  }
}

export class TextDecoder {
  #encoding;
  #fatal;
  #ignoreBOM;
  #pending = NO_BYTES;
  #isAtStart = true;

  /**
   * @param {unknown} label
   * @param {{ fatal?: unknown, ignoreBOM?: unknown } | null} [options]
   */
  constructor(label = "utf-8", options) {
    const encoding = native.encodingName(`${label}`);
    if (encoding === undefined) throw new RangeError("the encoding is not supported");
    this.#encoding = encoding;
    this.#fatal = Boolean(options?.fatal);
    this.#ignoreBOM = Boolean(options?.ignoreBOM);
  }

  get encoding() {
    return this.#encoding;
  }
  get fatal() {
    return this.#fatal;
  }
  get ignoreBOM() {
    return this.#ignoreBOM;
  }

  /**
   * @param {unknown} input
   * @param {{ stream?: unknown } | null} [options]
   * @returns {string}
   */
  decode(input = NO_BYTES, options) {
    const hasMore = Boolean(options?.stream);
    if (hasMore && this.#encoding !== "utf-8") throw new TypeError("only UTF-8 can be decoded as a stream");
    const bytes = this.#afterPending(bytesOf(input));
    const end = hasMore ? completeLength(bytes) : bytes.length;
    const text = native.decode(this.#encoding, bytes.subarray(0, end), this.#fatal);
    const dropsBom = this.#isAtStart && !this.#ignoreBOM && this.#encoding.startsWith("utf-");
    this.#pending = hasMore ? bytes.slice(end) : NO_BYTES;
    this.#isAtStart = !hasMore || (this.#isAtStart && !text);
    if (text === undefined) throw new TypeError("the bytes are not valid in this encoding");
    return dropsBom ? withoutBom(text) : text;
  }

  /** @param {Uint8Array} bytes */
  #afterPending(bytes) {
    if (this.#pending.length === 0) return bytes;
    const joined = new Uint8Array(this.#pending.length + bytes.length);
    joined.set(this.#pending);
    joined.set(bytes, this.#pending.length);
    return joined;
  }
}
