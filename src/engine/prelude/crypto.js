// `crypto`. It checks arguments, and leaves all arithmetic to the `ring` crate.

import { algorithmOf, hashOf, importKey, jwkAlgorithms, stateOf, unsupported } from "./keys.js";
import { missingMember } from "./missing.js";
import { native } from "./native.js";
import { bytesOf } from "./text.js";

/** @typedef {import("./keys.js").CryptoKey} CryptoKey */

const INTEGER_ARRAYS = [
  Uint8Array,
  Uint8ClampedArray,
  Uint16Array,
  Uint32Array,
  BigUint64Array,
  Int8Array,
  Int16Array,
  Int32Array,
  BigInt64Array,
];
const RANDOM_BYTES_MAX = 65_536;

/** @type {(bytes: Uint8Array<ArrayBuffer> | undefined) => Uint8Array<ArrayBuffer>} */
function succeeded(bytes) {
  if (!bytes) throw new DOMException("the operation failed", "OperationError");
  return bytes;
}

/** @type {(usage: "encrypt" | "decrypt") => (algorithm: unknown, key: CryptoKey, data: unknown) => Promise<ArrayBuffer>} */
const aesGcm = (usage) => async (algorithm, key, data) => {
  const { name, iv, additionalData, tagLength = 128 } = algorithmOf(algorithm, ["AES-GCM"]);
  const { bytes } = stateOf(key, [usage, name]);
  if (bytesOf(iv).length !== 12 || Number(tagLength) !== 128)
    throw unsupported("AES-GCM with another iv than 12 bytes, or another tagLength than 128");

  return succeeded(
    native[usage](bytes, bytesOf(iv), additionalData === undefined ? "" : bytesOf(additionalData), bytesOf(data)),
  ).buffer;
};

/** @type {(bits: unknown) => number} */
function byteLength(bits) {
  const length = Number(bits ?? NaN) / 8;
  if (!Number.isInteger(length) || length < 1)
    throw new DOMException("the length must be a positive multiple of 8", "OperationError");
  return length;
}

/** @type {(algorithm: unknown) => number} */
function secretLength(algorithm) {
  const { name, hash, length } = algorithmOf(algorithm, ["AES-GCM", "HMAC"]);
  if (name === "HMAC" && length === undefined) return ["SHA-1", "SHA-256"].includes(hashOf(hash)) ? 64 : 128;
  return byteLength(length);
}

/** @type {(usage: string, algorithm: unknown, key: CryptoKey, length: number) => ArrayBuffer} */
function pbkdf2(usage, algorithm, key, length) {
  const { name, hash, salt, iterations } = algorithmOf(algorithm, ["PBKDF2"]);
  const count = Math.trunc(Number(iterations));
  if (count !== count >>> 0) throw new TypeError("PBKDF2 needs a number of iterations");

  return succeeded(native.pbkdf2(hashOf(hash), stateOf(key, [usage, name]).bytes, bytesOf(salt), count, length)).buffer;
}

const subtle = {
  importKey,
  encrypt: aesGcm("encrypt"),
  decrypt: aesGcm("decrypt"),

  /** @type {(algorithm: unknown, data: unknown) => Promise<ArrayBuffer>} */
  async digest(algorithm, data) {
    const bytes = bytesOf(data);
    return succeeded(native.digest(hashOf(algorithm), bytes)).buffer;
  },

  /** @type {(algorithm: unknown, key: CryptoKey, data: unknown) => Promise<ArrayBuffer>} */
  async sign(given, key, data) {
    const { algorithm, bytes } = stateOf(key, ["sign", algorithmOf(given, ["HMAC", "Ed25519"]).name]);
    return succeeded(native.sign(algorithm.hash?.name ?? algorithm.name, bytes, bytesOf(data))).buffer;
  },

  /** @type {(algorithm: unknown, key: CryptoKey, signature: unknown, data: unknown) => Promise<boolean>} */
  async verify(given, key, signature, data) {
    const { name, hash, saltLength } = algorithmOf(given, ["HMAC", "RSASSA-PKCS1-v1_5", "RSA-PSS", "ECDSA", "Ed25519"]);
    const { algorithm, bytes } = stateOf(key, ["verify", name]);
    const hashName = name === "ECDSA" ? hashOf(hash) : (algorithm.hash?.name ?? "");
    if (name === "RSA-PSS" && hashName !== `SHA-${Number(saltLength) * 8}`)
      throw unsupported("RSA-PSS with a saltLength other than that of its hash");

    const scheme = algorithm.namedCurve ?? name;
    const isValid = native.verify(
      scheme,
      hashName,
      [bytes, algorithm.publicExponent ?? ""],
      bytesOf(data),
      bytesOf(signature),
    );
    if (isValid === undefined) throw unsupported(`${scheme} with ${hashName}`);
    return isValid;
  },

  /** @type {(algorithm: unknown, key: CryptoKey, bits: unknown) => Promise<ArrayBuffer>} */
  async deriveBits(algorithm, key, bits) {
    return pbkdf2("deriveBits", algorithm, key, byteLength(bits));
  },

  /** @type {(algorithm: unknown, key: CryptoKey, derived: unknown, extractable: unknown, usages: string[]) => Promise<CryptoKey>} */
  async deriveKey(algorithm, key, derived, extractable, usages) {
    return importKey("raw", pbkdf2("deriveKey", algorithm, key, secretLength(derived)), derived, extractable, usages);
  },

  /** @type {(algorithm: unknown, extractable: unknown, usages: string[]) => Promise<CryptoKey>} */
  async generateKey(algorithm, extractable, usages) {
    return importKey("raw", succeeded(native.random(secretLength(algorithm))), algorithm, extractable, usages);
  },

  /** @type {(format: string, key: CryptoKey) => Promise<unknown>} */
  async exportKey(format, key) {
    const { type, algorithm, bytes, extractable, usages } = stateOf(key);
    if (!extractable) throw new DOMException("the key is not extractable", "InvalidAccessError");
    if (type !== "secret" || (format !== "raw" && format !== "jwk"))
      throw unsupported(`the export of a ${type} key as ${format}`);
    if (format === "raw") return bytes.slice().buffer;

    const k = bytes.toBase64({ alphabet: "base64url", omitPadding: true });
    return { key_ops: [...usages], ext: true, kty: "oct", k, alg: jwkAlgorithms(algorithm)[0] };
  },
};
for (const name of ["wrapKey", "unwrapKey"])
  Object.defineProperty(subtle, name, missingMember("Ringfort lacks wrapKey and unwrapKey"));

export const crypto = {
  subtle,

  /** @type {(array: ArrayBufferView) => ArrayBufferView} */
  getRandomValues(array) {
    if (!INTEGER_ARRAYS.some((type) => array instanceof type))
      throw new DOMException("the array must hold integers", "TypeMismatchError");
    if (array.byteLength > RANDOM_BYTES_MAX)
      throw new DOMException("the array has more than 65,536 bytes", "QuotaExceededError");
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
