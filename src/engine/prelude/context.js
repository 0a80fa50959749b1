// The `ctx` of a handler, task or consumer. Its asynchronous methods are requests to the node.

import { hasBytes, serverOf } from "./body.js";
import { wireOf, withDefaultType } from "./headers.js";
import { Lane } from "./lanes.js";
import { missingMember } from "./missing.js";
import { native } from "./native.js";
import { Response, incomingResponse, responseParts } from "./response.js";
import * as served from "./served.js";
import { URLSearchParams } from "./url.js";

/** @typedef {{ name: string, version: string, alarms: string[], outputs: string[], queues: string[], classes: Record<string, number>, jobs: string[], servers: string[], secrets: string[], live: string[], files: string[], is_test: boolean }} About */
/** @typedef {import("./events.js").AbortSignal} Signal */
/** @typedef {{ ttl?: string, ifMatch?: string, ifAbsent?: boolean, contentType?: string, idempotencyKey?: string }} WriteOptions */

const STORE = new Lane(native.requestsMax[0]);
const OBJECTS = new Lane(native.requestsMax[1]);
const CACHE_LOOKUPS = new Lane(native.requestsMax[3]);
/** @type {Map<string, Lane>} */
const serverLanes = new Map();
let lastNumber = 0;
/** @type {Map<string, string>} */
let secrets = new Map();

/** @type {(json: string) => void} */
export function setSecrets(json) {
  secrets = new Map(Object.entries(/** @type {Record<string, string>} */ (JSON.parse(json))));
}

/** Most handlers never read the claims, so they are parsed on demand. */
export class Device {
  #encoded;
  /** @type {unknown} */
  #claims;

  /**
   * @param {string} fleet
   * @param {string} id
   * @param {string} encoded
   */
  constructor(fleet, id, encoded) {
    this.fleet = fleet;
    this.id = id;
    this.#encoded = encoded;
  }

  get claims() {
    const base64 = () => this.#encoded.replaceAll("-", "+").replaceAll("_", "/");
    this.#claims ??= JSON.parse(String(native.decode("utf-8", Uint8Array.fromBase64(base64()), false)));
    return this.#claims;
  }

  // Older apps may store their own data under this name.
  set claims(value) {
    Object.defineProperty(this, "claims", { value, enumerable: true, writable: true, configurable: true });
  }
}

/** A refusal of the store. */
export class RingfortError extends Error {
  name = "RingfortError";
  status = 0;
  code = "";
}

/**
 * @param {unknown} name
 * @returns {string}
 */
function segment(name) {
  // Otherwise a missing id would read and write the key "undefined".
  if (typeof name !== "string" || name === "")
    throw new TypeError("a bucket, key or document needs a string that is not empty");
  return encodeURIComponent(name);
}

/** @type {(type: string) => boolean} */
const isJsonType = (type) => /^[^;]*[/+]json\s*(;|$)/i.test(type);

/**
 * @param {Response} response
 * @returns {Promise<unknown>}
 */
async function valueOf(response) {
  const { headers } = response;
  // The node serves XML and HTML as downloads, and names their stored type apart.
  const type = headers.has("content-encoding")
    ? ""
    : (headers.get("ringfort-content-type") ?? headers.get("content-type") ?? "");
  if (isJsonType(type)) return response.json();
  const bytes = await response.bytes();
  // Text in another encoding stays bytes, so that storing it again changes nothing.
  return (/^text\//i.test(type) ? native.decode("utf-8", bytes, true) : undefined) ?? bytes;
}

/**
 * A job or a listed value comes as text if its bytes happen to be UTF-8, and if it is JSON that some parsers refuse, such as half an emoji.
 * @param {string} type
 * @param {string} text
 * @returns {unknown}
 */
export function valueOfText(type, text) {
  if (type === "application/octet-stream") return native.encode(text);
  try {
    return isJsonType(type) ? JSON.parse(text) : text;
  } catch {
    return text;
  }
}

/** @typedef {{ key?: string, key_b64: string, at: string, etag: string, value?: unknown, text?: string, value_b64?: string, content_type: string, siblings?: unknown[] }} ListedRow */
/** @typedef {{ key: string | Uint8Array, at: string, etag?: string, value?: unknown }} Entry */

const LIST_OPTIONS = new Map([
  ["prefix", "string"],
  ["from", "string"],
  ["before", "string"],
  ["after", "string"],
  ["limit", "number"],
  ["reverse", "boolean"],
  ["values", "boolean"],
]);

/** @type {(name: string, given: unknown) => string} */
function listParameter(name, given) {
  if (name === "after" && given instanceof Uint8Array) return `after_b64=${encodeURIComponent(given.toBase64())}`;
  if (typeof given !== LIST_OPTIONS.get(name)) {
    throw new TypeError(
      "the options of ctx.list are the strings prefix, from, before and after, the number limit, and the booleans reverse and values",
    );
  }
  return `${name}=${encodeURIComponent(/** @type {string} */ (given))}`;
}

/** @type {(row: ListedRow) => Entry} */
function entryOf(row) {
  if (row.siblings) {
    throw Object.assign(new RingfortError(), {
      status: 300,
      code: "siblings",
      message: "siblings: a key has several values; list them with ctx.request",
    });
  }

  let { value } = row;
  if (row.value_b64 !== undefined) value = Uint8Array.fromBase64(row.value_b64);
  if (row.text !== undefined) value = valueOfText(row.content_type, row.text);
  return { key: row.key ?? Uint8Array.fromBase64(row.key_b64), at: row.at, etag: row.etag, value };
}

/**
 * @param {unknown} body
 * @param {Record<string, string> | undefined} headers
 * @returns {Response}
 */
export function contentOf(body, headers) {
  if (body === undefined || typeof body === "string") return new Response(body, { headers });

  const isRaw = body instanceof Object && (body instanceof URLSearchParams || hasBytes(body));
  if (isRaw) {
    const content = new Response(body, { headers });
    if (!content.headers.has("content-type")) content.headers.set("content-type", "application/octet-stream");
    return content;
  }

  // A promise or a function would be stored as {} or null.
  if (
    typeof body === "symbol" ||
    (body instanceof Object && body.constructor !== Object && (JSON.stringify(body) ?? "{}") === "{}")
  ) {
    throw new TypeError("a value must be text, bytes or what JSON can hold; is an await missing?");
  }
  return incomingResponse(200, withDefaultType(wireOf(headers), "application/json"), toJson(body));
}

/** @type {(response: Response) => boolean} */
const isOk = (response) => response.ok;

/**
 * Gives the response if it is a success, and null for the refusal `absent`.
 * @param {Promise<Response>} pending
 * @param {string} [absent]
 * @param {(response: Response) => boolean} isAnswer
 * @returns {Promise<Response | null>}
 */
async function checked(pending, absent, isAnswer = isOk) {
  // A stack loses its callers at the first `await`.
  const error = new RingfortError();
  const response = await pending;
  if (isAnswer(response)) return response;
  const siblings = { code: "siblings", detail: "the key has several values; read them with ctx.request" };
  const { code, detail } = response.status === 300 ? siblings : /** @type {typeof siblings} */ (await response.json());
  if (absent !== undefined && code === absent) return null;
  throw Object.assign(error, { status: response.status, code, message: `${code}: ${detail}` });
}

/** @type {(key: string, value: unknown) => unknown} */
function refuseLosses(key, value) {
  const isLost =
    typeof value === "number"
      ? !Number.isFinite(value)
      : typeof value === "object" && value !== null && Symbol.toStringTag in value;
  if (!isLost) return value;
  // Not in the message, which a report keeps only if it is fixed.
  if (key !== "") native.log("error", ["JSON cannot hold the field", key]);
  throw new TypeError("JSON cannot hold NaN, Infinity, a Map, a Set, bytes, a Response or a promise");
}

/**
 * JSON, or an error for what it would silently turn into null or a plain object.
 * @param {unknown} value
 * @returns {string}
 */
export function toJson(value) {
  if (Number.isFinite(value)) return String(value);
  if (value === undefined) return "null";

  const json = JSON.stringify(value) ?? "null";
  // A replacer is slow, so it runs only if something may be lost.
  if (json.includes("null") || json.includes("{}") || json.includes('{"0":')) JSON.stringify(value, refuseLosses);
  return json;
}

const DURATIONS = ["delay", "ttl", "backoff"];
const UNITS = new Map([
  ["ms", 1],
  ["s", 1000],
  ["m", 60_000],
  ["h", 3_600_000],
  ["d", 86_400_000],
]);

/** @type {(name: string, given: unknown) => string | number} */
function jobOption(name, given) {
  if (name === "group") {
    // A missing id must not become a job that any worker may take.
    if (typeof given === "string" && given.isWellFormed()) return given;
    throw new TypeError("the group of a job must be a string; leave it out for none");
  }
  if (name === "tries") {
    if (typeof given === "number" && given === given >>> 0) return given;
    throw new TypeError("the tries of a job must be a whole number");
  }
  if (!DURATIONS.includes(name))
    throw new TypeError("the options of a job are group, delay, ttl, tries, backoff and, for ctx.enqueue, once");
  return durationMs(given);
}

/** @type {(given: unknown) => number} */
export function durationMs(given) {
  const [, count, unit = ""] = /^(\d+)(\w+)$/.exec(typeof given === "string" ? given : "") ?? [];
  const ms = Number(count) * (UNITS.get(unit) ?? NaN);
  if (Number.isSafeInteger(ms)) return ms;
  throw new TypeError('a duration is a text such as "500ms", "30s" or "1d"');
}

/**
 * Checks the names and types of a job's options, and gives its durations in milliseconds.
 * @param {Record<string, unknown>} options
 * @returns {Record<string, string | number>}
 */
export function jobOptions(options) {
  const given = Object.entries(options).filter(([name, value]) => value !== undefined || name === "group");
  return Object.fromEntries(given.map(([name, value]) => [name, jobOption(name, value)]));
}

export class Context {
  #call;
  #about;

  /**
   * @param {number} call
   * @param {About} about
   * @param {Device | null} device
   * @param {{ user?: object, visitor?: object }} [browser]
   */
  constructor(call, about, device, browser) {
    this.#call = call;
    this.#about = about;
    this.device = device;
    this.user = browser?.user ?? null;
    this.visitor = browser?.visitor ?? null;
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
    // A lookup may wait for another call, which needs the store to compute the result.
    const isLookup = String(path).startsWith("/v1/cache/") && /^(GET|HEAD)$/i.test(method);
    return this.#send(isLookup ? CACHE_LOOKUPS : STORE, method, path, () => contentOf(body, headers));
  }

  /**
   * @param {Lane} lane
   * @param {string} method
   * @param {string} path
   * @param {() => Response | string} content A string is sent without headers.
   * @param {Signal | null} [signal] Ends the wait. A request that has been sent may still take effect.
   * @returns {Promise<Response>}
   */
  #send(lane, method, path, content, signal) {
    const number = ++lastNumber;
    /** @type {() => void} */
    let abort;

    /** @type {Promise<Response>} */
    const pending = new Promise((resolve, reject) => {
      if (signal) {
        signal.throwIfAborted();
        abort = () => {
          lane.cancel(number);
          reject(signal.reason);
        };
        signal.addEventListener("abort", abort);
      }

      const made = content();
      const parts = typeof made === "string" ? /** @type {const} */ ([0, "", made]) : responseParts(made);
      const head = parts[1];
      const source = parts[2];
      const enqueue = (/** @type {Bytes} */ bytes) => {
        if (signal?.aborted) return;
        const send = () => native.request(number, this.#call, method.toUpperCase(), path, head, bytes);
        lane.add(this.#call, number, { resolve, reject, send });
      };
      if (typeof source === "function") source().then(enqueue, reject);
      else enqueue(source);
    });
    return signal
      ? pending.finally(() => {
          signal.removeEventListener("abort", abort);
        })
      : pending;
  }

  /**
   * @param {string} name
   * @param {string} id
   * @param {string} method
   * @param {unknown} [argument]
   * @param {{ once?: string }} options
   * @returns {Promise<unknown>}
   */
  async call(name, id, method, argument, options = {}) {
    // A mistyped option must not become a call without a key.
    if (typeof options !== "object" || Object.keys(options).some((option) => option !== "once"))
      throw new TypeError("the only option of ctx.call is { once }");
    if (typeof name !== "string" || typeof id !== "string" || typeof method !== "string")
      throw new TypeError("ctx.call needs a class, an id and a method as strings");
    const json = () => toJson({ class: name, id, method, argument, once: options.once });
    const response = await checked(this.#send(OBJECTS, "POST", "/v1/app/call", json));
    return response && /** @type {{ result: unknown }} */ (await response.json()).result;
  }

  /**
   * @param {string} server
   * @param {string} path
   * @param {{ method?: string, headers?: Record<string, string>, body?: unknown, signal?: Signal | null }} init
   * @returns {Promise<Response | null>}
   */
  async fetch(server, path = "", { method = "GET", headers, body, signal } = {}) {
    const content = () => contentOf(body ?? undefined, headers);
    if (body !== undefined && body !== null && /^(GET|HEAD)$/i.test(method))
      throw new TypeError("a body needs a method such as POST");
    if (this.#about.servers.includes(server) && !serverLanes.has(server))
      serverLanes.set(server, new Lane(native.requestsMax[2]));
    const pending = this.#send(
      serverLanes.get(server) ?? STORE,
      method,
      `server:${segment(server)} ${path}`,
      content,
      signal,
    );

    const response = await checked(pending, undefined, ({ headers }) => headers.has("ringfort-server"));
    if (response) serverOf.set(response, server);
    return response;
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
   * @param {Record<string, unknown>} options
   * @returns {Promise<{ entries: Entry[], next: string | Uint8Array | null }>}
   */
  async list(bucket, options = {}) {
    if (typeof options !== "object") throw new TypeError("the options of ctx.list are an object");
    // A missing id must not become a list of all devices.
    const given = Object.entries({ ...options, values: options.values ?? true }).filter(
      ([name, value]) => name === "prefix" || (value ?? null) !== null,
    );
    const query = given.map(([name, value]) => listParameter(name, value)).join("&");

    const response = await checked(this.request("GET", `/v1/kv/${segment(bucket)}?${query}`));
    const page = /** @type {{ keys: ListedRow[], next: string | null, next_b64?: string }} */ (await response?.json());
    const next = page.next_b64 === undefined ? page.next : Uint8Array.fromBase64(page.next_b64);

    // A page can end early among deleted keys, and an empty result must mean that there are no more.
    if (page.keys.length === 0 && next !== null) return this.list(bucket, { ...options, after: next });
    return { entries: page.keys.map(entryOf), next };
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
    if (Object.keys(unknown).length > 0)
      throw new TypeError("the options are ttl, ifMatch, ifAbsent, contentType and idempotencyKey");
    if ("ifMatch" in options && !ifMatch && !ifAbsent)
      throw new TypeError("ifMatch needs an ETag; a new key needs ifAbsent");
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
   * @param {string} queue
   * @param {unknown} value
   * @param {Record<string, unknown>} options
   * @returns {Promise<string | undefined>}
   */
  async enqueue(queue, value, options = {}) {
    return (await this.putJob(queue, value, options))?.id;
  }

  /**
   * @param {string} queue
   * @param {unknown} value
   * @param {Record<string, unknown>} options
   * @returns {Promise<{ id: string, duplicate: boolean } | null>}
   */
  async putJob(queue, value, options = {}) {
    if (value === undefined) throw new TypeError("ctx.enqueue needs a value");
    if (typeof options !== "object") throw new TypeError("the options of a job are an object");
    const { once, ...others } = options;
    if ("once" in options && typeof once !== "string") throw new TypeError("once must be a string");
    const pairs = Object.entries(jobOptions(others)).map(
      ([name, given]) => `${name}=${encodeURIComponent(given)}${DURATIONS.includes(name) ? "ms" : ""}`,
    );
    const headers = typeof once === "string" ? { "idempotency-key": encodeURI(once) } : undefined;
    const response = await checked(
      this.request("POST", `/v1/queue/${segment(queue)}?${pairs.join("&")}`, value, headers),
    );
    return response && /** @type {{ id: string, duplicate: boolean }} */ (await response.json());
  }

  /**
   * @param {string} name
   * @param {{ at?: string | number | Date }} options
   * @returns {Promise<{ value: unknown, version: number, final: boolean } | null>}
   */
  async document(name, { at } = {}) {
    const query =
      at === undefined ? "" : `?at=${encodeURIComponent(typeof at === "string" ? at : new Date(at).toISOString())}`;
    const found = await checked(this.request("GET", `/v1/documents/${segment(name)}${query}`), "no_version");
    if (!found) return null;
    const version = Number(found.headers.get("etag")?.slice(1, -1));
    return { value: await valueOf(found), version, final: found.headers.get("ringfort-final") === "true" };
  }

  /** @type {(bucket: string, prefix: unknown) => Response} */
  live(bucket, prefix) {
    served.makers.add(this);
    return served.live(this.#about, bucket, prefix);
  }

  /** @type {(bucket: string, key: unknown, options?: { download?: unknown }) => Response} */
  file(bucket, key, options = {}) {
    served.makers.add(this);
    return served.file(this.#about, bucket, key, options);
  }

  /**
   * Synchronous, because a forgotten `await` would make "[object Promise]" the key.
   * @param {string} name
   * @param {{ optional?: boolean }} options
   * @returns {string | null}
   */
  secret(name, { optional = false } = {}) {
    if (!this.#about.secrets.includes(name)) throw new TypeError("app.toml declares no such secret");
    const value = secrets.get(name);
    if (value !== undefined || optional) return value ?? null;

    native.missingSecret(this.#call, name);
    const message = `secret_missing: this site has not set the secret \`${name}\``;
    throw Object.assign(new RingfortError(), { status: 503, code: "secret_missing", message });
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

Object.defineProperty(
  Context.prototype,
  "waitUntil",
  missingMember("Ringfort lacks ctx.waitUntil; await the work, or make it a job with ctx.enqueue"),
);
