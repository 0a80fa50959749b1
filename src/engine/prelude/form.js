// `FormData`, and its two encodings (RFC 7578, and the URL standard).

import { File, bytesOfBlob, isAnyBlob } from "./blob.js";
import { native } from "./native.js";
import { asArray, concat } from "./stream.js";
import { wellFormed } from "./text.js";
import { URLSearchParams } from "./url.js";

/** @typedef {[name: string, value: string | File]} Entry */

/** Bounds the work of the patterns for one part. */
const HEAD_BYTES_MAX = 8192;

/** @type {(name: unknown, value: unknown, fileName?: unknown) => Entry} */
function entryOf(name, value, fileName) {
  if (!isAnyBlob(value)) {
    if (fileName !== undefined) throw new TypeError("only a Blob can have a file name");
    return [wellFormed(name), wellFormed(value)];
  }
  return [
    wellFormed(name),
    value instanceof File && fileName === undefined ? value : new File([value], fileName ?? "blob", value),
  ];
}

export class FormData {
  /** @type {Entry[]} */
  #entries = [];

  /** @param {unknown} [form] */
  constructor(form) {
    if (form !== undefined) throw new TypeError("FormData takes no argument; use append");
  }

  /** @type {(name: unknown) => Entry[1][]} */
  getAll(name) {
    const wanted = wellFormed(name);
    return this.#entries.filter((entry) => entry[0] === wanted).map((entry) => entry[1]);
  }

  /** @type {(name: unknown) => Entry[1] | null} */
  get(name) {
    return this.getAll(name)[0] ?? null;
  }

  /** @type {(name: unknown) => boolean} */
  has(name) {
    return this.get(name) !== null;
  }

  /** @type {(name: unknown, value: unknown, fileName?: unknown) => void} */
  append(name, value, fileName) {
    this.#entries.push(entryOf(name, value, fileName));
  }

  /** @type {(name: unknown, value: unknown, fileName?: unknown) => void} */
  set(name, value, fileName) {
    const entry = entryOf(name, value, fileName);
    const first = this.#entries.findIndex((known) => known[0] === entry[0]);
    this.delete(name);
    this.#entries.splice(first < 0 ? Infinity : first, 0, entry);
  }

  /** @type {(name: unknown) => void} */
  delete(name) {
    this.#entries = this.#entries.filter((entry) => entry[0] !== wellFormed(name));
  }

  /** @returns {Generator<Entry>} */
  *entries() {
    for (let index = 0; index < this.#entries.length; index++)
      yield /** @type {Entry} */ (this.#entries[index]?.slice());
  }

  keys() {
    return this.entries().map((entry) => entry[0]);
  }
  values() {
    return this.entries().map((entry) => entry[1]);
  }
  [Symbol.iterator]() {
    return this.entries();
  }

  /** @type {(visit: (value: Entry[1], name: string, form: FormData) => void, self?: unknown) => void} */
  forEach(visit, self) {
    for (const [name, value] of this) visit.call(self, value, name, this);
  }
}

/** @type {(text: string) => string} */
const withCrLf = (text) => text.replace(/\r\n?|\n/g, "\r\n");
/** @type {(name: string) => string} */
const escapeName = (name) => name.replace(/["\r\n]/g, encodeURIComponent);
/** @type {(name: string) => string} */
const unescapeName = (name) => name.replace(/%(22|0d|0a)/gi, decodeURIComponent);
/** @type {(bytes: Bytes) => string} */
const utf8 = (bytes) => native.decode("utf-8", bytes, false) ?? "";

/** @type {(form: Iterable<Entry>) => { type: string, bytes: Uint8Array }} */
export function encodeForm(form) {
  const boundary = `----ringfort-${native.random(16)?.toHex()}`;
  const pieces = [...form].flatMap((entry) => {
    const [name, value] = entryOf(...entry);
    const head = `--${boundary}\r\nContent-Disposition: form-data; name="${escapeName(withCrLf(name))}"`;
    if (typeof value === "string") return [`${head}\r\n\r\n${withCrLf(value)}\r\n`];
    return [
      `${head}; filename="${escapeName(value.name)}"\r\nContent-Type: ${value.type || "application/octet-stream"}\r\n\r\n`,
      bytesOfBlob(value),
      "\r\n",
    ];
  });
  return { type: `multipart/form-data; boundary=${boundary}`, bytes: concat([...pieces, `--${boundary}--\r\n`]) };
}

/** @type {(header: string) => Map<string | undefined, string | undefined>} */
function parametersOf(header) {
  const found = header.matchAll(/;\s*([\w*]+)=(?:"((?:\\"(?!;|$)|[^"])*)"|([^\s;]*))/g);
  return new Map(
    Array.from(found, ([, name, quoted, bare]) => [name?.toLowerCase(), quoted?.replaceAll('\\"', '"') ?? bare]),
  );
}

/** @type {(head: string, body: Uint8Array) => Entry} */
function decodePart(head, body) {
  const lines = head.split("\r\n");
  /** @type {(name: string) => string | undefined} */
  const header = (name) =>
    lines
      .find((line) => line.toLowerCase().startsWith(`${name}:`))
      ?.slice(name.length + 1)
      .trim();

  const parameters = parametersOf(header("content-disposition") ?? "");
  const name = parameters.get("name");
  if (name === undefined) throw new TypeError("a part of the form has no name");

  const extended = /^utf-8'[^']*'(.*)/i.exec(parameters.get("filename*") ?? "")?.[1];
  const fileName = extended === undefined ? parameters.get("filename") : decodeURIComponent(extended);
  const bytes = header("content-transfer-encoding") === "base64" ? Uint8Array.fromBase64(utf8(body)) : body;
  if (fileName === undefined) return [unescapeName(name), utf8(bytes)];
  return [
    unescapeName(name),
    new File([bytes], unescapeName(fileName), { type: header("content-type") ?? "text/plain" }),
  ];
}

/** @type {(bytes: Uint8Array, boundary: string | undefined) => Generator<Entry>} */
function* decodeMultipart(bytes, boundary) {
  if (!boundary || boundary.length > 70) throw new TypeError("the type of the form has no valid boundary");
  // One character for each byte, so that the positions agree.
  const text = native.decode("latin1", bytes, false) ?? "";
  const delimiter = `\r\n--${boundary}`;

  const first = `\r\n${text}`.indexOf(delimiter);
  if (first < 0) throw new TypeError("the form does not have its boundary");

  for (let start = first + delimiter.length - 2; !text.startsWith("--", start);) {
    const headEnd = text.indexOf("\r\n\r\n", start);
    const end = text.indexOf(delimiter, start);
    if (!text.startsWith("\r\n", start) || headEnd < 0 || end <= headEnd || headEnd - start > HEAD_BYTES_MAX) {
      throw new TypeError("the form is cut off or malformed");
    }

    yield decodePart(utf8(bytes.subarray(start, headEnd)), bytes.subarray(headEnd + 4, end));
    start = end + delimiter.length;
  }
}

/** @type {(bytes: Bytes, type: string) => FormData} */
export function decodeForm(bytes, type) {
  const isMultipart = /^multipart\/form-data\s*(;|$)/i.test(type);
  if (!isMultipart && !/^application\/x-www-form-urlencoded\s*(;|$)/i.test(type)) {
    throw new TypeError("a form needs the type multipart/form-data or application/x-www-form-urlencoded");
  }

  const form = new FormData();
  const entries = isMultipart
    ? decodeMultipart(asArray(bytes), parametersOf(type).get("boundary"))
    : new URLSearchParams(utf8(bytes));
  for (const [name, value] of entries) form.append(name, value);
  return form;
}
