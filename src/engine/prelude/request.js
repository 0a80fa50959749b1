// `Request`, without the options that only a browser's `fetch` would read.

import { Body, CHECKED, contentOf, extract, headOf } from "./body.js";
import { AbortController } from "./events.js";
import { TOKEN, wireOf } from "./headers.js";
import { copy, take } from "./stream.js";
import { isObject } from "./text.js";
import { URL } from "./url.js";

/** @typedef {import("./events.js").AbortSignal} Signal */
/** @typedef {{ method?: unknown, headers?: unknown, body?: unknown, signal?: Signal | null }} Init */
/** @typedef {{ method: string, url: string, headers: string, content: import("./body.js").Content | null, signal?: Signal | null }} State */

/** @type {(method: unknown) => string} */
function checkedMethod(method) {
  const text = `${method}`;
  if (!TOKEN.test(text) || /^(CONNECT|TRACE|TRACK)$/i.test(text)) throw new TypeError("the method is not valid");
  return /^(DELETE|GET|HEAD|OPTIONS|POST|PUT)$/i.test(text) ? text.toUpperCase() : text;
}

/** @type {(input: unknown) => string} */
function checkedUrl(input) {
  const url = new URL(input);
  if (url.username || url.password) throw new TypeError("the URL of a request cannot contain credentials");
  return url.href;
}

/** @type {(input: unknown, init: Init) => State} */
function stateOf(input, init) {
  if (!isObject(init)) throw new TypeError("the options of a request must be an object");
  const source = input instanceof Request ? input : null;
  const url = source ? source.url : checkedUrl(input);
  const method = init.method === undefined ? (source?.method ?? "GET") : checkedMethod(init.method);
  const { headers, content } = extract(
    init.body,
    source && init.headers === undefined ? headOf(source) : wireOf(init.headers),
  );
  const inherited = source && contentOf(source);
  if ((content || inherited) && (method === "GET" || method === "HEAD"))
    throw new TypeError("GET and HEAD cannot have a body");
  const signal = init.signal === undefined ? source?.signal : init.signal;
  return { method, url, headers, signal, content: content ?? (inherited && { bytes: take(inherited) }) };
}

export class Request extends Body {
  #state;

  /**
   * @param {unknown} input
   * @param {Init | State | null} [init]
   */
  constructor(input, init) {
    const state = input === CHECKED ? /** @type {State} */ (init) : stateOf(input, init ?? {});
    super(state.headers, state.content);
    this.#state = state;
  }

  get method() {
    return this.#state.method;
  }
  get url() {
    return this.#state.url;
  }
  /** @returns {Signal} */
  get signal() {
    return (this.#state.signal ??= new AbortController().signal);
  }

  /** @returns {Request} */
  clone() {
    return new Request(CHECKED, { ...this.#state, headers: headOf(this), content: copy(this.#state.content) });
  }
}

/** @type {(method: string, url: string, headers: string, body: Bytes) => Request} */
export function incomingRequest(method, url, headers, body) {
  const content = body === "" || method === "GET" || method === "HEAD" ? null : { bytes: body };
  return new Request(CHECKED, { method, url, headers, content });
}
