// `Response`, and its way from and to the wire.

import { Body, CHECKED, contentOf, extract, headOf } from "./body.js";
import { headersOf, wireOf, withDefaultType } from "./headers.js";
import { copy, take } from "./stream.js";
import { isObject } from "./text.js";
import { URL } from "./url.js";

/** @typedef {import("./body.js").Content} Content */
/** @typedef {{ status?: number, statusText?: unknown, headers?: unknown }} Init */
/** @typedef {{ status: number, statusText?: string, headers: string, content: Content | null, isImmutable?: boolean }} State */

/** @type {(init: Init | null | undefined, message: { headers: string, content: Content | null }) => State} */
function stateOf(init, { headers, content }) {
  if (init === undefined || init === null) return { status: 200, headers, content };
  if (!isObject(init)) throw new TypeError("the options of a response must be an object");
  // The standard converts it to 16 bits before it checks the range.
  const status = init.status === undefined ? 200 : init.status & 0xffff;
  const statusText = init.statusText === undefined ? "" : `${init.statusText}`;
  if (status < 200 || status > 599) throw new RangeError("the status must be from 200 to 599");
  if (statusText && /[^\t -~\x80-\xff]/.test(statusText)) throw new TypeError("the status text is not valid");
  if (content && (status === 204 || status === 205 || status === 304))
    throw new TypeError("this status cannot have a body");
  return { status, statusText, headers, content };
}

export class Response extends Body {
  #state;

  /**
   * @param {unknown} [body]
   * @param {Init | State | null} [init]
   */
  constructor(body, init) {
    const state = body === CHECKED ? /** @type {State} */ (init) : stateOf(init, extract(body, wireOf(init?.headers)));
    super(state.isImmutable ? headersOf(state.headers, true) : state.headers, state.content);
    this.#state = state;
  }

  /** @type {(value: unknown, init?: Init | null) => Response} */
  static json(value, init) {
    const bytes = JSON.stringify(value);
    if (bytes === undefined) throw new TypeError("the value cannot be written as JSON");
    const headers = init
      ? withDefaultType(wireOf(init.headers), "application/json")
      : "content-type\napplication/json\n";
    return new Response(CHECKED, stateOf(init, { headers, content: { bytes } }));
  }

  /** @type {(url: unknown, code?: number) => Response} */
  static redirect(url, code = 302) {
    const headers = `location\n${new URL(url).href}\n`;
    const status = code & 0xffff;
    if (![301, 302, 303, 307, 308].includes(status))
      throw new RangeError("the status of a redirect must be 301, 302, 303, 307 or 308");
    return new Response(CHECKED, { status, headers, content: null, isImmutable: true });
  }

  static error() {
    return new Response(CHECKED, { status: 0, headers: "", content: null, isImmutable: true });
  }

  get status() {
    return this.#state.status;
  }
  get statusText() {
    return this.#state.statusText ?? "";
  }
  get ok() {
    return this.#state.status >= 200 && this.#state.status < 300;
  }
  get type() {
    return this.#state.status === 0 ? "error" : "default";
  }
  get url() {
    return "";
  }
  get redirected() {
    return false;
  }

  /** @returns {Response} */
  clone() {
    return new Response(CHECKED, { ...this.#state, headers: headOf(this), content: copy(this.#state.content) });
  }
}

/** @type {(status: number, headers: string, body: Bytes) => Response} */
export function incomingResponse(status, headers, body) {
  return new Response(CHECKED, { status, headers, content: body === "" ? null : { bytes: body } });
}

/** @type {(response: Response) => [status: number, headers: string, body: import("./stream.js").Source]} Uses the body up. */
export function responseParts(response) {
  return [response.status, headOf(response), take(contentOf(response))];
}
