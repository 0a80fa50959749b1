// What `Request` and `Response` share: headers, and a body that can be read once.

import { Blob, bytesOfBlob, isAnyBlob } from "./blob.js";
import { decodeForm, encodeForm } from "./form.js";
import { headersOf, wireOf, withDefaultType } from "./headers.js";
import { native } from "./native.js";
import { BodyStream, asArray, contentOfStream, isStream, read, unread } from "./stream.js";
import { bytesOf, wellFormed, withoutBom } from "./text.js";
import { URLSearchParams } from "./url.js";

/** @typedef {import("./headers.js").Headers} Headers */
/** @typedef {import("./stream.js").Content} Content */

/** As the first argument of a constructor, it says that the second comes from the prelude and needs no checks. */
export const CHECKED = Symbol();

/** @type {(bytes: Bytes) => string} */
const asText = (bytes) => withoutBom(typeof bytes === "string" ? bytes : (native.decode("utf-8", bytes, false) ?? ""));

/** @type {WeakMap<object, string>} The server that has sent a response. */
export const serverOf = new WeakMap();

/** @type {(bytes: Bytes, message: object) => unknown} The error tells a report whose data is at fault. */
const asJson = (bytes, message) => {
  try {
    return JSON.parse(asText(bytes));
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error;

    const server = serverOf.get(message);
    if (server) throw new SyntaxError(`server '${server}' has sent a body that is not JSON`, { cause: error });
    const whose = "method" in message ? "request" : "response";
    throw new SyntaxError(`the ${whose}'s body is not JSON: ${error.message}`, { cause: error });
  }
};

/**
 * Also one of a bundled library.
 * @param {object} body
 * @returns {body is import("./form.js").FormData}
 */
const isForm = (body) => Reflect.get(body, Symbol.toStringTag) === "FormData";

/** @type {(body: object) => boolean} Whether a body takes more than its text. */
export const hasBytes = (body) =>
  body instanceof ArrayBuffer || ArrayBuffer.isView(body) || isStream(body) || isAnyBlob(body) || isForm(body);

/** @type {(body: object) => { type?: string, content: Content }} */
function extractBytes(body) {
  if (isForm(body)) {
    const { type, bytes } = encodeForm(body);
    return { type, content: { bytes } };
  }
  if (isAnyBlob(body)) {
    const fromLibrary = async () => new Uint8Array(await body.arrayBuffer());
    return { type: body.type, content: { bytes: body instanceof Blob ? bytesOfBlob(body).slice() : fromLibrary } };
  }
  return { content: isStream(body) ? contentOfStream(body) : { bytes: bytesOf(body).slice() } };
}

/**
 * @param {unknown} body What the app gave to a constructor.
 * @param {string} headers
 * @returns {{ headers: string, content: Content | null }} The headers now have the type that the body implies.
 */
export function extract(body, headers) {
  if (body === undefined || body === null) return { headers, content: null };
  if (typeof body === "object" && hasBytes(body)) {
    const { type, content } = extractBytes(body);
    unread(content);
    return { headers: type ? withDefaultType(headers, type) : headers, content };
  }

  const type =
    body instanceof URLSearchParams ? "application/x-www-form-urlencoded;charset=UTF-8" : "text/plain;charset=UTF-8";
  return { headers: withDefaultType(headers, type), content: { bytes: wellFormed(body) } };
}

/** @type {(message: Body) => string} Its headers as on the wire. */
export let headOf;
/** @type {(message: Body) => Content | null} */
export let contentOf;

export class Body {
  #headers;
  #content;
  /** @type {BodyStream | undefined} */
  #stream;

  static {
    headOf = (message) => (typeof message.#headers === "string" ? message.#headers : wireOf(message.#headers));
    contentOf = (message) => message.#content;
  }

  /**
   * @param {string | Headers} headers
   * @param {Content | null} content
   */
  constructor(headers, content) {
    this.#headers = headers;
    this.#content = content;
  }

  /** @returns {Headers} */
  get headers() {
    if (typeof this.#headers === "string") this.#headers = headersOf(this.#headers, false);
    return this.#headers;
  }

  /** @returns {BodyStream | null} */
  get body() {
    return this.#content && (this.#stream ??= new BodyStream(this.#content));
  }
  get bodyUsed() {
    return this.#content !== null && this.#content.bytes === undefined;
  }

  text() {
    return read(this.#content, asText);
  }
  json() {
    return read(this.#content, (bytes) => asJson(bytes, this));
  }
  bytes() {
    return read(this.#content, asArray);
  }
  arrayBuffer() {
    return read(this.#content, (bytes) => asArray(bytes).buffer);
  }
  formData() {
    return read(this.#content, (bytes) => decodeForm(bytes, this.headers.get("content-type") ?? ""));
  }

  blob() {
    const type = this.headers
      .get("content-type")
      ?.split(";")
      .map((part) => part.trim())
      .join(";");
    return read(this.#content, (bytes) => new Blob([bytes], { type: type?.includes("/") ? type : "" }));
  }
}
