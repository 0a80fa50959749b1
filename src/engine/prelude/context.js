// The `ctx` of a handler. All its methods but `alarm` are requests to the node's own API.

import { native } from "./native.js";
import { Response, incomingResponse, responseParts } from "./response.js";

/** @typedef {{ name: string, version: string, alarms: string[] }} About */
/** @typedef {{ resolve: (response: Response) => void, reject: (error: unknown) => void, send: () => boolean }} Nested */
/** @typedef {{ ttl?: string, ifMatch?: string, ifAbsent?: boolean, contentType?: string, idempotencyKey?: string }} WriteOptions */

/** @type {Map<number, Nested>} */
const sent = new Map();
/** @type {Map<number, Nested>} */
const waiting = new Map();
let lastNumber = 0;

/** A refusal of the store. */
export class RingfortError extends Error {
  name = "RingfortError";
  status = 0;
  code = "";
}

function sendWaiting() {
  for (const [number, nested] of waiting) {
    if (sent.size >= native.requestsMax) return;
    waiting.delete(number);
    try {
      if (!nested.send()) throw new TypeError("the call of this ctx has ended; await its work before you answer");
      sent.set(number, nested);
    } catch (error) {
      nested.reject(error);
    }
  }
}

/**
 * @param {number} number
 * @param {number | undefined} status Undefined if its call has broken a limit.
 * @param {string} headers
 * @param {Bytes} body
 */
export function reply(number, status, headers, body) {
  if (status !== undefined) sent.get(number)?.resolve(incomingResponse(status, headers, body));
  sent.delete(number);
  sendWaiting();
}

/**
 * @param {unknown} name
 * @returns {string}
 */
function segment(name) {
  // Otherwise a missing id would read and write the key "undefined".
  if (typeof name !== "string" || name === "") throw new TypeError("a bucket, key or document needs a string that is not empty");
  return encodeURIComponent(name);
}

/**
 * @param {Response} response
 * @returns {Promise<unknown>}
 */
async function valueOf(response) {
  const type = response.headers.has("content-encoding") ? "" : (response.headers.get("content-type") ?? "");
  if (/^[^;]*[/+]json\s*(;|$)/i.test(type)) return response.json();
  const bytes = await response.bytes();
  // Text in another encoding stays bytes, so that storing it again changes nothing.
  return (/^text\//i.test(type) ? native.decode("utf-8", bytes, true) : undefined) ?? bytes;
}

/**
 * @param {unknown} body
 * @param {Record<string, string> | undefined} headers
 * @returns {Response}
 */
function contentOf(body, headers) {
  if (body === undefined || typeof body === "string") return new Response(body, { headers });
  if (body instanceof ArrayBuffer || ArrayBuffer.isView(body)) {
    const content = new Response(body, { headers });
    if (!content.headers.has("content-type")) content.headers.set("content-type", "application/octet-stream");
    return content;
  }
  // A promise, a Map or a request's `body` would be stored as {}.
  if (body instanceof Object && body.constructor !== Object && JSON.stringify(body) === "{}") {
    throw new TypeError("a value must be text, bytes or what JSON can hold; is an await missing?");
  }
  return Response.json(body, { headers });
}

/**
 * Gives the response if it is a success, and null for the refusal `absent`.
 * @param {Promise<Response>} pending
 * @param {string} [absent]
 * @returns {Promise<Response | null>}
 */
async function checked(pending, absent) {
  // A stack loses its callers at the first `await`.
  const error = new RingfortError();
  const response = await pending;
  if (response.ok) return response;
  const siblings = { code: "siblings", detail: "the key has several values; read them with ctx.request" };
  const { code, detail } = response.status === 300 ? siblings : /** @type {typeof siblings} */ (await response.json());
  if (absent !== undefined && code === absent) return null;
  throw Object.assign(error, { status: response.status, code, message: `${code}: ${detail}` });
}

export class Context {
  #call;
  #about;

  /**
   * @param {number} call
   * @param {About} about
   * @param {{ fleet: string, id: string } | null} device
   */
  constructor(call, about, device) {
    this.#call = call;
    this.#about = about;
    this.device = device;
  }

  /** @returns {string} */
  get version() {
    return this.#about.version;
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {unknown} [body] Text or bytes; anything else is sent as JSON.
   * @param {Record<string, string>} [headers]
   * @returns {Promise<Response>}
   */
  request(method, path, body, headers) {
    return new Promise((resolve, reject) => {
      const [, head, bytes] = responseParts(contentOf(body, headers));
      const number = ++lastNumber;
      const send = () => native.request(number, this.#call, method.toUpperCase(), path, head, bytes);
      waiting.set(number, { resolve, reject, send });
      sendWaiting();
    });
  }

  /**
   * @param {string} bucket
   * @param {string} key
   * @returns {Promise<{ value: unknown, etag: string | null } | null>}
   */
  async get(bucket, key) {
    const found = await checked(this.request("GET", `/v1/kv/${segment(bucket)}/${segment(key)}`), "no_such_key");
    return found && { value: await valueOf(found), etag: found.headers.get("etag") };
  }

  /**
   * @param {string} bucket
   * @param {string} key
   * @param {unknown} value
   * @param {WriteOptions} options
   * @returns {Promise<{ etag: string | null }>}
   */
  async put(bucket, key, value, options = {}) {
    if (value === undefined) throw new TypeError("ctx.put needs a value");
    const stored = await this.#write("PUT", bucket, key, value, options);
    return { etag: stored?.headers.get("etag") ?? null };
  }

  /**
   * @param {string} bucket
   * @param {string} key
   * @param {WriteOptions} options
   * @returns {Promise<void>}
   */
  async delete(bucket, key, options = {}) {
    await this.#write("DELETE", bucket, key, undefined, options);
  }

  /**
   * @param {string} method
   * @param {string} bucket
   * @param {string} key
   * @param {unknown} value
   * @param {WriteOptions} options
   * @returns {Promise<Response | null>}
   */
  #write(method, bucket, key, value, options) {
    const { ttl, ifMatch, ifAbsent, contentType, idempotencyKey, ...unknown } = options;
    // A mistyped condition must not become a write without one.
    if (Object.keys(unknown).length > 0) throw new TypeError("the options are ttl, ifMatch, ifAbsent, contentType and idempotencyKey");
    if ("ifMatch" in options && !ifMatch && !ifAbsent) throw new TypeError("ifMatch needs an ETag; a new key needs ifAbsent");
    /** @type {Record<string, string>} */
    const headers = {};
    if (ifMatch) headers["if-match"] = ifMatch;
    if (ifAbsent) headers["if-none-match"] = "*";
    if (contentType !== undefined) headers["content-type"] = contentType;
    if (idempotencyKey !== undefined) headers["idempotency-key"] = idempotencyKey;
    const query = ttl === undefined ? "" : `?ttl=${encodeURIComponent(ttl)}`;
    return checked(this.request(method, `/v1/kv/${segment(bucket)}/${segment(key)}${query}`, value, headers));
  }

  /**
   * @param {string} name
   * @param {{ at?: string | number | Date }} options
   * @returns {Promise<{ value: unknown, version: number, final: boolean } | null>}
   */
  async document(name, { at } = {}) {
    const query = at === undefined ? "" : `?at=${encodeURIComponent(typeof at === "string" ? at : new Date(at).toISOString())}`;
    const found = await checked(this.request("GET", `/v1/documents/${segment(name)}${query}`), "no_version");
    if (!found) return null;
    const version = Number(found.headers.get("etag")?.slice(1, -1));
    return { value: await valueOf(found), version, final: found.headers.get("ringfort-final") === "true" };
  }

  /**
   * @param {string} name
   * @param {unknown} on
   */
  alarm(name, on) {
    if (!this.#about.alarms.includes(name)) throw new TypeError("app.toml declares no such alarm");
    if (typeof on !== "boolean") throw new TypeError("ctx.alarm needs true or false");
    native.alarm(name, on);
  }
}
