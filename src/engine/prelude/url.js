// `URL` and `URLSearchParams`. Rust parses and changes URLs; a query is split only when the app asks for `searchParams`.

import { native } from "./native.js";
import { isObject, pairsOf, wellFormed } from "./text.js";

/** @typedef {[name: string, value: string]} Pair */
/** @typedef {[string, string, string, string, string, string, string, string, string, string, string]} Parts */

/** @type {(escapes: string) => string} Unlike `decodeURIComponent`, it accepts invalid UTF-8. */
const decodeEscapes = (escapes) => native.decode("utf-8", Uint8Array.fromHex(escapes.replaceAll("%", "")), false) ?? "";

/** @type {(text: string) => string} */
const decode = (text) => (text.includes("%") ? text.replace(/(?:%[\da-f]{2})+/gi, decodeEscapes) : text);

/** @type {(mark: string) => string} */
const encodeMark = (mark) => `%${mark.charCodeAt(0).toString(16).toUpperCase()}`;

/** @type {(text: string) => string} */
const encode = (text) =>
  encodeURIComponent(text)
    .replace(/[!'()~]/g, encodeMark)
    .replaceAll("%20", "+");

/**
 * @param {string} search
 * @returns {Pair[]}
 */
function parseQuery(search) {
  const query = search[0] === "?" ? search.slice(1) : search;
  return query
    .replaceAll("+", " ")
    .split("&")
    .filter(Boolean)
    .map((field) => {
      const equals = field.indexOf("=");
      return equals < 0 ? [decode(field), ""] : [decode(field.slice(0, equals)), decode(field.slice(equals + 1))];
    });
}

/**
 * @param {unknown} name
 * @param {unknown} [value]
 * @returns {(pair: Pair) => boolean}
 */
function matching(name, value) {
  const wantedName = wellFormed(name);
  const wantedValue = value === undefined ? undefined : wellFormed(value);
  return (pair) => pair[0] === wantedName && (wantedValue === undefined || pair[1] === wantedValue);
}

/** @type {(params: URLSearchParams, search: string, onChange: () => void) => void} */
let attach;

export class URLSearchParams {
  /** @type {Pair[]} */
  #pairs;
  /** @type {(() => void) | undefined} */
  #onChange;

  static {
    attach = (params, search, onChange) => {
      params.#pairs = parseQuery(search);
      params.#onChange = onChange;
    };
  }

  /** @param {unknown} init */
  constructor(init = "") {
    this.#pairs = isObject(init)
      ? pairsOf(init).map((pair) => [wellFormed(pair[0]), wellFormed(pair[1])])
      : parseQuery(wellFormed(init));
  }

  get size() {
    return this.#pairs.length;
  }

  /** @type {(name: unknown) => string | null} */
  get(name) {
    return this.#pairs.find(matching(name))?.[1] ?? null;
  }

  /** @type {(name: unknown) => string[]} */
  getAll(name) {
    return this.#pairs.filter(matching(name)).map((pair) => pair[1]);
  }

  /** @type {(name: unknown, value?: unknown) => boolean} */
  has(name, value) {
    return this.#pairs.some(matching(name, value));
  }

  /** @type {(name: unknown, value: unknown) => void} */
  append(name, value) {
    this.#pairs.push([wellFormed(name), wellFormed(value)]);
    this.#onChange?.();
  }

  /** @type {(name: unknown, value: unknown) => void} */
  set(name, value) {
    const first = this.#pairs.find(matching(name));
    if (!first) return this.append(name, value);
    first[1] = wellFormed(value);
    this.#pairs = this.#pairs.filter((pair) => pair === first || pair[0] !== first[0]);
    this.#onChange?.();
  }

  /** @type {(name: unknown, value?: unknown) => void} */
  delete(name, value) {
    const matches = matching(name, value);
    this.#pairs = this.#pairs.filter((pair) => !matches(pair));
    this.#onChange?.();
  }

  sort() {
    this.#pairs.sort((left, right) => Number(left[0] > right[0]) - Number(left[0] < right[0]));
    this.#onChange?.();
  }

  /** @returns {Generator<Pair>} */
  *entries() {
    // By index, because the loop's body may replace the list.
    for (let index = 0; index < this.#pairs.length; index++) yield /** @type {Pair} */ (this.#pairs[index]?.slice());
  }

  keys() {
    return this.entries().map((pair) => pair[0]);
  }
  values() {
    return this.entries().map((pair) => pair[1]);
  }
  [Symbol.iterator]() {
    return this.entries();
  }

  /** @type {(visit: (value: string, name: string, params: URLSearchParams) => void, self?: unknown) => void} */
  forEach(visit, self) {
    for (const pair of this.entries()) visit.call(self, pair[1], pair[0], this);
  }

  toString() {
    return this.#pairs.map((pair) => `${encode(pair[0])}=${encode(pair[1])}`).join("&");
  }
}

/** @type {(input: unknown, base?: unknown) => string | undefined} */
const parse = (input, base) => native.parseUrl(`${input}`, base === undefined ? undefined : `${base}`);

/**
 * @param {string | undefined} lines
 * @returns {Parts}
 */
function partsOf(lines) {
  if (lines === undefined) throw new TypeError("Invalid URL");
  return /** @type {Parts} */ (lines.split("\n"));
}

export class URL {
  #parts;
  /** @type {URLSearchParams | undefined} */
  #params;
  /** Writing the query back at each change would make a loop of `append` quadratic. */
  #isQueryStale = false;

  /**
   * @param {unknown} input
   * @param {unknown} [base]
   */
  constructor(input, base) {
    this.#parts = partsOf(parse(input, base));
  }

  /** @type {(input: unknown, base?: unknown) => boolean} */
  static canParse(input, base) {
    return parse(input, base) !== undefined;
  }

  /** @type {(input: unknown, base?: unknown) => URL | null} */
  static parse(input, base) {
    return URL.canParse(input, base) ? new URL(input, base) : null;
  }

  get href() {
    return this.#current()[0];
  }
  set href(value) {
    this.#parts = partsOf(parse(value));
    this.#fillParams();
  }
  get protocol() {
    return this.#parts[1];
  }
  set protocol(value) {
    this.#change("protocol", value);
  }
  get username() {
    return this.#parts[2];
  }
  set username(value) {
    this.#change("username", value);
  }
  get password() {
    return this.#parts[3];
  }
  set password(value) {
    this.#change("password", value);
  }
  get host() {
    return this.#parts[4];
  }
  set host(value) {
    this.#change("host", value);
  }
  get hostname() {
    return this.#parts[5];
  }
  set hostname(value) {
    this.#change("hostname", value);
  }
  get port() {
    return this.#parts[6];
  }
  set port(value) {
    this.#change("port", value);
  }
  get pathname() {
    return this.#current()[7];
  }
  set pathname(value) {
    this.#change("pathname", value);
  }
  get search() {
    return this.#current()[8];
  }
  set search(value) {
    this.#change("search", value);
    this.#fillParams();
  }
  get hash() {
    return this.#parts[9];
  }
  set hash(value) {
    this.#change("hash", value);
  }
  get origin() {
    return this.#parts[10];
  }

  get searchParams() {
    if (!this.#params) {
      this.#params = new URLSearchParams();
      this.#fillParams();
    }
    return this.#params;
  }

  toString() {
    return this.href;
  }
  toJSON() {
    return this.href;
  }

  /** @returns {Parts} */
  #current() {
    if (this.#isQueryStale) {
      this.#isQueryStale = false;
      this.#change("search", this.#params);
    }
    return this.#parts;
  }

  /** @type {(part: string, value: unknown) => void} */
  #change(part, value) {
    const lines = native.changeUrl(this.#current()[0], part, `${value}`);
    if (lines !== undefined) this.#parts = partsOf(lines);
  }

  #fillParams() {
    this.#isQueryStale = false;
    if (this.#params)
      attach(this.#params, this.search, () => {
        this.#isQueryStale = true;
      });
  }
}
