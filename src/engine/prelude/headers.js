// `Headers`. They are kept as on the wire, names and values each followed by a line feed, so most are never parsed.

import { isObject, pairsOf } from "./text.js";

/** @typedef {import("./url.js").Pair} Pair */

export const TOKEN = /^[\w!#$%&'*+.^`|~-]+$/;
const NOT_IN_VALUE = /[\0\r\n\u0100-\uffff]/;
const PADDING = "\t\n\r ";

/** @type {(name: unknown) => string} */
function checkedName(name) {
  // Nearly every call names this one, and a regular expression is slow.
  if (name === "content-type" || name === "Content-Type") return "content-type";
  const text = `${name}`;
  if (!TOKEN.test(text)) throw new TypeError("the name of a header is not valid");
  return text.toLowerCase();
}

/** @type {(value: unknown) => string} */
function checkedValue(value) {
  const text = `${value}`;
  let start = 0;
  let end = text.length;
  // `trim` would also remove form feeds and no-break spaces.
  while (start < end && PADDING.includes(text.charAt(start))) start++;
  while (start < end && PADDING.includes(text.charAt(end - 1))) end--;
  const trimmed = text.slice(start, end);
  if (NOT_IN_VALUE.test(trimmed)) throw new TypeError("the value of a header is not valid");
  return trimmed;
}

/** @type {(name: unknown, value: unknown) => string} */
const field = (name, value) => `${checkedName(name)}\n${checkedValue(value)}\n`;

/** @type {(wire: string, name: string) => string[]} */
function valuesOf(wire, name) {
  if (!wire.includes(name)) return [];
  const lines = wire.split("\n");
  const values = [];
  for (let index = lines.indexOf(name); index >= 0; index = lines.indexOf(name, index + 1)) {
    if (index % 2 === 0) values.push(lines[index + 1] ?? "");
  }
  return values;
}

/** @type {(wire: string, name: string) => string} */
function without(wire, name) {
  if (!wire.includes(name)) return wire;
  return wire
    .split("\n")
    .filter((_, index, lines) => lines[index - (index % 2)] !== name)
    .join("\n");
}

/** @type {(wire: string) => Pair[]} */
function sortedPairs(wire) {
  const lines = wire.split("\n");
  /** @type {Pair[]} */
  const pairs = [];
  /** @type {Map<string, Pair>} */
  const byName = new Map();
  for (let index = 0; index + 1 < lines.length; index += 2) {
    const pair = /** @type {Pair} */ ([lines[index], lines[index + 1]]);
    const earlier = byName.get(pair[0]);
    if (earlier && pair[0] !== "set-cookie") {
      earlier[1] += separator(pair[0]) + pair[1];
    } else {
      byName.set(pair[0], pair);
      pairs.push(pair);
    }
  }
  return pairs.sort((left, right) => Number(left[0] > right[0]) - Number(left[0] < right[0]));
}

/** @type {(name: string) => string} As in Node: a comma would corrupt cookies. */
const separator = (name) => (name === "cookie" ? "; " : ", ");

/** @type {(wire: string) => string} A copy combines repeated names and trims the result, which shows only after an empty value. */
const combined = (wire) =>
  sortedPairs(wire)
    .map((pair) => `${pair[0]}\n${pair[1].replace(/ $/, "")}\n`)
    .join("");

/** @type {(wire: string, type: string) => string} */
export const withDefaultType = (wire, type) =>
  wire && valuesOf(wire, "content-type").length > 0 ? wire : `${wire}content-type\n${type}\n`;

/** @type {(init: unknown) => string} Checks what `new Headers` takes. */
export let wireOf;
/** @type {(wire: string, isImmutable: boolean) => Headers} */
export let headersOf;

export class Headers {
  #wire;
  #isImmutable = false;

  static {
    wireOf = (init) => {
      if (init === undefined) return "";
      if (!isObject(init)) throw new TypeError("headers must be an object or a list of pairs");
      if (#wire in init) return init.#wire.includes("\n\n") ? combined(init.#wire) : init.#wire;
      let wire = "";
      for (const pair of pairsOf(init)) wire += field(pair[0], pair[1]);
      return wire;
    };
    headersOf = (wire, isImmutable) => {
      const headers = new Headers();
      headers.#wire = wire;
      headers.#isImmutable = isImmutable;
      return headers;
    };
  }

  /** @param {unknown} [init] */
  constructor(init) {
    this.#wire = wireOf(init);
  }

  /** @type {(name: unknown) => string | null} */
  get(name) {
    const key = checkedName(name);
    const values = valuesOf(this.#wire, key);
    return values.length > 1 ? values.join(separator(key)) : (values[0] ?? null);
  }

  getSetCookie() {
    return valuesOf(this.#wire, "set-cookie");
  }

  /** @type {(name: unknown) => boolean} */
  has(name) {
    return valuesOf(this.#wire, checkedName(name)).length > 0;
  }

  /** @type {(name: unknown, value: unknown) => void} */
  append(name, value) {
    this.#become(this.#wire + field(name, value));
  }

  /** @type {(name: unknown, value: unknown) => void} */
  set(name, value) {
    const key = checkedName(name);
    this.#become(`${without(this.#wire, key)}${key}\n${checkedValue(value)}\n`);
  }

  /** @type {(name: unknown) => void} */
  delete(name) {
    this.#become(without(this.#wire, checkedName(name)));
  }

  /** @returns {Generator<Pair>} */
  *entries() {
    let pairs = sortedPairs(this.#wire);
    for (let index = 0; index < pairs.length; index++) {
      const before = this.#wire;
      yield /** @type {Pair} */ (pairs[index]);
      if (this.#wire !== before) pairs = sortedPairs(this.#wire);
    }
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

  /** @type {(visit: (value: string, name: string, headers: Headers) => void, self?: unknown) => void} */
  forEach(visit, self) {
    for (const pair of this.entries()) visit.call(self, pair[1], pair[0], this);
  }

  /** @param {string} wire */
  #become(wire) {
    if (this.#isImmutable) throw new TypeError("these headers cannot be changed");
    this.#wire = wire;
  }
}
