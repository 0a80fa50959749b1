// `crypto`: random values, digests and HMAC.

import { native } from "./native.js";
import { bytesOf, isObject } from "./text.js";

/** @typedef {string | { name?: unknown, hash?: Algorithm, length?: number } | undefined} Algorithm */
/** @typedef {{ hash: string, secret: Uint8Array, extractable: boolean, usages: string[] }} KeyState */

const HASHES = ["SHA-1", "SHA-256", "SHA-384", "SHA-512"];
const INTEGER_ARRAYS = [Uint8Array, Uint8ClampedArray, Uint16Array, Uint32Array, BigUint64Array, Int8Array, Int16Array, Int32Array, BigInt64Array];
const RANDOM_BYTES_MAX = 65_536;

/** @type {WeakMap<object, KeyState>} */
const keys = new WeakMap();

/** @type {(algorithm: Algorithm, supported: string[]) => string} */
function checkedName(algorithm, supported) {
  const given = isObject(algorithm) ? algorithm.name : algorithm;
  if (given === undefined) throw new TypeError("the name of an algorithm or hash is missing");
  const name = `${given}`.toUpperCase();
  if (!supported.includes(name)) throw new DOMException("the algorithm is not supported", "NotSupportedError");
  return name;
}

/** @type {(bytes: Uint8Array<ArrayBuffer> | undefined) => Uint8Array<ArrayBuffer>} */
function succeeded(bytes) {
  if (!bytes) throw new DOMException("the operation failed", "OperationError");
  return bytes;
}

/** @type {(key: object, usage?: string) => KeyState} */
function stateOf(key, usage) {
  const state = keys.get(key);
  if (!state) throw new TypeError("the key must be a CryptoKey");
  if (usage && !state.usages.includes(usage)) throw new DOMException("the key does not allow this usage", "InvalidAccessError");
  return state;
}

export class CryptoKey {
  constructor() {
    throw new TypeError("only crypto.subtle.importKey makes a CryptoKey");
  }

  get type() { return "secret"; }
  get extractable() { return stateOf(this).extractable; }
  get usages() { return [...stateOf(this).usages]; }
  get algorithm() { return { name: "HMAC", hash: { name: stateOf(this).hash }, length: stateOf(this).secret.length * 8 }; }
}

const subtle = {
  /** @type {(algorithm: Algorithm, data: unknown) => Promise<ArrayBuffer>} */
  async digest(algorithm, data) {
    const bytes = bytesOf(data);
    return succeeded(native.digest(checkedName(algorithm, HASHES), bytes)).buffer;
  },

  /** @type {(format: string, data: unknown, algorithm: Algorithm, extractable: unknown, usages: Iterable<string>) => Promise<CryptoKey>} */
  async importKey(format, data, algorithm, extractable, usages) {
    if (format !== "raw") throw new DOMException("only raw keys are supported", "NotSupportedError");
    const secret = bytesOf(data).slice();
    checkedName(algorithm, ["HMAC"]);
    const options = isObject(algorithm) ? algorithm : {};
    const hash = checkedName(options.hash, HASHES);
    const wanted = new Set(usages);
    const allowed = ["sign", "verify"].filter((usage) => wanted.has(usage));
    if (wanted.size === 0 || wanted.size > allowed.length) throw new DOMException("the usages must be sign, verify or both", "SyntaxError");
    const bits = secret.length * 8;
    if (bits === 0 || (options.length ?? bits) !== bits) throw new DOMException("the length of the key is not valid", "DataError");
    const key = /** @type {CryptoKey} */ (Object.create(CryptoKey.prototype));
    keys.set(key, { hash, secret, extractable: Boolean(extractable), usages: allowed });
    return key;
  },

  /** @type {(algorithm: Algorithm, key: CryptoKey, data: unknown) => Promise<ArrayBuffer>} */
  async sign(algorithm, key, data) {
    checkedName(algorithm, ["HMAC"]);
    const { hash, secret } = stateOf(key, "sign");
    return succeeded(native.sign(hash, secret, bytesOf(data))).buffer;
  },

  /** @type {(algorithm: Algorithm, key: CryptoKey, tag: unknown, data: unknown) => Promise<boolean>} */
  async verify(algorithm, key, tag, data) {
    checkedName(algorithm, ["HMAC"]);
    const { hash, secret } = stateOf(key, "verify");
    return native.verify(hash, secret, bytesOf(data), bytesOf(tag));
  },
};

export const crypto = {
  subtle,

  /** @type {(array: ArrayBufferView) => ArrayBufferView} */
  getRandomValues(array) {
    if (!INTEGER_ARRAYS.some((type) => array instanceof type)) throw new DOMException("the array must hold integers", "TypeMismatchError");
    if (array.byteLength > RANDOM_BYTES_MAX) throw new DOMException("the array has more than 65,536 bytes", "QuotaExceededError");
    bytesOf(array).set(succeeded(native.random(array.byteLength)));
    return array;
  },

  /** @returns {string} */
  randomUUID() {
    const hex = succeeded(native.random(16)).toHex();
    const variant = "89ab".charAt(parseInt(hex.charAt(16), 16) % 4);
    return `${hex.slice(0, 8)}-${hex.slice(8, 12)}-4${hex.slice(13, 16)}-${variant}${hex.slice(17, 20)}-${hex.slice(20)}`;
  },
};
