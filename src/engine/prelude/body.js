// What `Request` and `Response` share: headers, and a body that can be read once.

import { headersOf, wireOf, withDefaultType } from "./headers.js";
import { native } from "./native.js";
import { bytesOf, wellFormed, withoutBom } from "./text.js";
import { URLSearchParams } from "./url.js";

/** @typedef {import("./headers.js").Headers} Headers */
/** @typedef {{ bytes: Bytes | undefined }} Content Reading removes the bytes, for all that share it. */

/** As the first argument of a constructor, it says that the second comes from the prelude and needs no checks. */
export const CHECKED = Symbol();

/** @type {(body: object) => Content | undefined} */
let behindHandle;

/** Stands where the standard has a stream. It can only be cancelled, or given to another request or response. */
class BodyHandle {
  #content;

  static {
    behindHandle = (body) => (#content in body ? body.#content : undefined);
  }

  /** @param {Content} content */
  constructor(content) {
    this.#content = content;
  }

  /** Hono calls this to answer HEAD. */
  async cancel() { this.#content.bytes = undefined; }
}

/** @type {(content: Content) => Bytes} */
function unread({ bytes }) {
  if (bytes === undefined) throw new TypeError("the body has already been read");
  return bytes;
}

/** @type {(content: Content | null) => Bytes} */
export function take(content) {
  if (!content) return "";
  const bytes = unread(content);
  content.bytes = undefined;
  return bytes;
}

/** @type {(content: Content | null) => Content | null} */
export const copy = (content) => content && { bytes: unread(content).slice() };

/** @type {(bytes: Bytes) => string} */
const asText = (bytes) => withoutBom(typeof bytes === "string" ? bytes : (native.decode("utf-8", bytes, false) ?? ""));

/** @type {(bytes: Bytes) => Uint8Array} */
const asArray = (bytes) => (typeof bytes === "string" ? native.encode(bytes) : bytes);

/**
 * @param {unknown} body What the app gave to a constructor.
 * @param {string} headers
 * @returns {{ headers: string, content: Content | null }} The headers now have the type that the body implies.
 */
export function extract(body, headers) {
  if (body === undefined || body === null) return { headers, content: null };
  if (typeof body === "object") {
    if (body instanceof ArrayBuffer || ArrayBuffer.isView(body)) return { headers, content: { bytes: bytesOf(body).slice() } };
    const content = behindHandle(body);
    if (content) {
      unread(content);
      return { headers, content };
    }
  }
  const type = body instanceof URLSearchParams ? "application/x-www-form-urlencoded;charset=UTF-8" : "text/plain;charset=UTF-8";
  return { headers: withDefaultType(headers, type), content: { bytes: wellFormed(body) } };
}

/** @type {(message: Body) => string} Its headers as on the wire. */
export let headOf;
/** @type {(message: Body) => Content | null} */
export let contentOf;

export class Body {
  #headers;
  #content;
  /** @type {BodyHandle | undefined} */
  #handle;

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

  /** @returns {BodyHandle | null} */
  get body() { return this.#content && (this.#handle ??= new BodyHandle(this.#content)); }
  get bodyUsed() { return this.#content !== null && this.#content.bytes === undefined; }

  async text() { return asText(take(this.#content)); }
  async json() { return /** @type {unknown} */ (JSON.parse(asText(take(this.#content)))); }
  async bytes() { return asArray(take(this.#content)); }
  async arrayBuffer() { return asArray(take(this.#content)).buffer; }
}
