// `Blob` and `File`.

import { native } from "./native.js";
import { BodyStream, concat } from "./stream.js";
import { bytesOf, isObject, wellFormed, withoutBom } from "./text.js";

/** @typedef {{ type?: unknown, endings?: unknown, lastModified?: unknown } | null} Options */

/** @type {(blob: Blob) => Uint8Array} Not a copy. */
export let bytesOfBlob;

/**
 * Also one of a bundled library, whose bytes cannot be read at once.
 * @param {unknown} value
 * @returns {value is Blob}
 */
export const isAnyBlob = (value) =>
  isObject(value) && ["Blob", "File"].includes(Reflect.get(value, Symbol.toStringTag));

/** @type {(part: unknown, options?: Options) => Bytes} */
function bytesOfPart(part, options) {
  if (part instanceof Blob) return bytesOfBlob(part);
  if (part instanceof ArrayBuffer || ArrayBuffer.isView(part)) return bytesOf(part);
  if (isAnyBlob(part)) throw new TypeError("a bundled Blob cannot be part of a Blob or form; use the global Blob");
  return options?.endings === "native" ? `${part}`.replaceAll("\r\n", "\n") : `${part}`;
}

export class Blob {
  #bytes;
  #type;

  static {
    bytesOfBlob = (blob) => blob.#bytes;
  }

  /**
   * @param {Iterable<unknown>} parts
   * @param {Options} [options]
   */
  constructor(parts = [], options) {
    if (!isObject(parts)) throw new TypeError("the parts of a Blob must be a list");
    this.#bytes = concat([...parts].map((part) => bytesOfPart(part, options)));

    const type = options?.type === undefined ? "" : `${options.type}`;
    this.#type = /[^ -~]/.test(type) ? "" : type.toLowerCase();
  }

  get size() {
    return this.#bytes.length;
  }
  get type() {
    return this.#type;
  }

  /** @type {(start?: number, end?: number, type?: unknown) => Blob} */
  slice(start, end, type) {
    return new Blob([this.#bytes.subarray(start, end)], { type });
  }
  stream() {
    return new BodyStream({ bytes: this.#bytes.slice() });
  }

  async text() {
    return withoutBom(native.decode("utf-8", this.#bytes, false) ?? "");
  }
  async bytes() {
    return this.#bytes.slice();
  }
  async arrayBuffer() {
    return this.#bytes.slice().buffer;
  }
}

export class File extends Blob {
  #name;
  #lastModified;

  /**
   * @param {Iterable<unknown>} parts
   * @param {unknown} name
   * @param {Options} [options]
   */
  constructor(parts, name, options) {
    if (name === undefined) throw new TypeError("a File needs a name");
    super(parts, options);
    this.#name = wellFormed(name);
    this.#lastModified = Number(options?.lastModified ?? Date.now()) || 0;
  }

  get name() {
    return this.#name;
  }
  get lastModified() {
    return this.#lastModified;
  }
}
