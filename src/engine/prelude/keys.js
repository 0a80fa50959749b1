// `CryptoKey`, and its import from raw bytes, JWK, SPKI and PKCS #8.

import { native } from "./native.js";
import { concat } from "./stream.js";
import { bytesOf, isObject } from "./text.js";

/** @typedef {Record<string, unknown> & { name: string }} Algorithm */
/** @typedef {{ name: string, hash?: { name: string }, length?: number, namedCurve?: string, modulusLength?: number, publicExponent?: Uint8Array }} KeyAlgorithm */
/** @typedef {{ type: string, algorithm: KeyAlgorithm, bytes: Uint8Array }} Material The bytes are a secret, a seed, a point or a modulus. */
/** @typedef {Material & { extractable: boolean, usages: string[] }} KeyState */
/** @typedef {Record<string, string | undefined> & { ext?: boolean, key_ops?: string[] }} Jwk */
/** @typedef {(format: string, data: unknown, algorithm: Algorithm) => Material} Importer */

const HASHES = ["SHA-1", "SHA-256", "SHA-384", "SHA-512"];
/** @type {Record<string, string[]>} By the algorithm of a secret, or the type of another key. */
const USAGES = {
  HMAC: ["sign", "verify"],
  "AES-GCM": ["encrypt", "decrypt", "wrapKey", "unwrapKey"],
  PBKDF2: ["deriveKey", "deriveBits"],
  public: ["verify"],
  private: ["sign"],
};
/** @type {Record<string, { bytes: number, spki: string }>} DER has one encoding, so each key follows a fixed prefix (RFC 5480, 8410). */
const CURVES = {
  "P-256": { bytes: 65, spki: "3059301306072a8648ce3d020106082a8648ce3d030107034200" },
  "P-384": { bytes: 97, spki: "3076301006072a8648ce3d020106052b81040022036200" },
  Ed25519: { bytes: 32, spki: "302a300506032b6570032100" },
};
const ED25519_PKCS8 = "302e020100300506032b657004220420";

/** @type {WeakMap<object, KeyState>} */
const keys = new WeakMap();

/** @type {(what: string) => DOMException} */
export const unsupported = (what) => new DOMException(`Ringfort lacks ${what}`, "NotSupportedError");
const invalidKey = () => new DOMException("the key does not fit its format or algorithm", "DataError");

const PARAMETERS = [
  "additionalData",
  "hash",
  "info",
  "iterations",
  "iv",
  "length",
  "namedCurve",
  "salt",
  "saltLength",
  "tagLength",
];

/** @type {(given: unknown, supported: string[]) => Algorithm} */
export function algorithmOf(given, supported) {
  const options = isObject(given) ? given : { name: given };
  const wanted = Reflect.get(options, "name");
  if (wanted === undefined) throw new TypeError("the name of an algorithm or hash is missing");

  const name = supported.find((known) => known.toUpperCase() === `${wanted}`.toUpperCase());
  if (!name) throw unsupported(`${wanted} for this operation; it has ${supported.join(", ")}`);
  // Web IDL reads each member, so an inherited one or a getter counts too.
  const members = PARAMETERS.map((member) => [member, Reflect.get(options, member)]);
  return { ...Object.fromEntries(members.filter(([, value]) => value !== undefined)), name };
}

/** @type {(given: unknown) => string} */
export const hashOf = (given) => algorithmOf(given, HASHES).name;

/** @type {(key: object, use?: [usage: string, algorithm: string]) => KeyState} */
export function stateOf(key, use) {
  const state = keys.get(key);
  if (!state) throw new TypeError("the key must be a CryptoKey");
  if (use && !(state.usages.includes(use[0]) && state.algorithm.name === use[1])) {
    throw new DOMException("the key does not allow this usage", "InvalidAccessError");
  }
  return state;
}

export class CryptoKey {
  constructor() {
    throw new TypeError("only crypto.subtle makes a CryptoKey");
  }

  get type() {
    return stateOf(this).type;
  }
  get extractable() {
    return stateOf(this).extractable;
  }
  get usages() {
    return [...stateOf(this).usages];
  }
  get algorithm() {
    return { ...stateOf(this).algorithm };
  }
}

/** @type {(data: unknown, member: string, expected: Record<string, string>) => Uint8Array} */
function jwkBytes(data, member, expected) {
  const jwk = /** @type {Jwk} */ (data);
  if (typeof jwk[member] !== "string" || Object.entries(expected).some(([name, value]) => jwk[name] !== value))
    throw invalidKey();

  try {
    return Uint8Array.fromBase64(jwk[member].replaceAll("-", "+").replaceAll("_", "/"));
  } catch {
    throw invalidKey();
  }
}

/** @type {(data: unknown, prefix: string, length: number) => Uint8Array} */
function afterPrefix(data, prefix, length) {
  const bytes = bytesOf(data);
  if (bytes.length < length || bytes.subarray(0, -length).toHex() !== prefix) throw invalidKey();
  return bytes.slice(-length);
}

/** @type {Importer} */
function importSecret(format, data, { name, hash, length }) {
  if (format !== "raw" && format !== "jwk") throw unsupported(`the format ${format} for ${name}`);
  const bytes = format === "jwk" ? jwkBytes(data, "k", { kty: "oct" }) : bytesOf(data).slice();
  const bits = bytes.length * 8;
  if (name === "PBKDF2") return { type: "secret", algorithm: { name }, bytes };

  if (name === "AES-GCM") {
    if (bits === 192) throw unsupported("AES keys of 192 bits");
    if (bits !== 128 && bits !== 256) throw invalidKey();
    return { type: "secret", algorithm: { name, length: bits }, bytes };
  }

  const algorithm = { name, hash: { name: hashOf(hash) }, length: bits };
  if (bits === 0 || (length ?? bits) !== bits) throw invalidKey();
  return { type: "secret", algorithm, bytes };
}

/** @type {Importer} */
function importRsa(format, data, { name, hash }) {
  const numbers =
    format === "jwk"
      ? ["n", "e"].map((member) => jwkBytes(data, member, { kty: "RSA" }))
      : native.parseRsaKey(bytesOf(data));
  const [bytes, publicExponent] = (numbers ?? []).map((number) => number.slice(number.findIndex(Boolean)));
  if (!bytes || !publicExponent) throw invalidKey();

  const modulusLength = bytes.length * 8 + 24 - Math.clz32(bytes[0] ?? 0);
  if (modulusLength < 2048 || modulusLength > 8192 || publicExponent.length > 4) {
    throw unsupported("RSA keys outside 2,048 to 8,192 bits, or with an exponent above 32 bits");
  }
  return { type: "public", algorithm: { name, modulusLength, publicExponent, hash: { name: hashOf(hash) } }, bytes };
}

/** @type {Importer} */
function importPoint(format, data, { name, namedCurve }) {
  const isEcdsa = name === "ECDSA";
  const crv = isEcdsa ? `${namedCurve}` : name;
  const curve = CURVES[crv];
  if (!curve) throw unsupported(`the curve ${crv}`);

  let encoded = data;
  if (format === "jwk") {
    /** @type {(member: string) => Uint8Array} */
    const coordinate = (member) => jwkBytes(data, member, { kty: isEcdsa ? "EC" : "OKP", crv });
    encoded = isEcdsa ? concat(["\x04", coordinate("x"), coordinate("y")]) : coordinate("x");
  }
  if (isEcdsa && [2, 3].includes(bytesOf(encoded)[0] ?? 0)) throw unsupported("compressed points");

  const bytes = afterPrefix(encoded, format === "spki" ? curve.spki : "", curve.bytes);
  return { type: "public", algorithm: isEcdsa ? { name, namedCurve: crv } : { name }, bytes };
}

/** @type {Importer} */
function importPrivate(format, data, { name }) {
  if (name !== "Ed25519") throw unsupported(`private keys for ${name}; it signs with Ed25519 and HMAC`);
  const bytes =
    format === "jwk"
      ? afterPrefix(jwkBytes(data, "d", { kty: "OKP", crv: name }), "", 32)
      : afterPrefix(data, ED25519_PKCS8, 32);
  return { type: "private", algorithm: { name }, bytes };
}

/** @type {Record<string, Importer>} */
const IMPORTERS = {
  HMAC: importSecret,
  "AES-GCM": importSecret,
  PBKDF2: importSecret,
  "RSASSA-PKCS1-v1_5": importRsa,
  "RSA-PSS": importRsa,
  ECDSA: importPoint,
  Ed25519: importPoint,
};

/** @type {(algorithm: KeyAlgorithm) => string[]} Its names in RFC 7518. */
export function jwkAlgorithms({ name, hash, length, namedCurve }) {
  if (hash) return [`${{ HMAC: "HS", "RSA-PSS": "PS" }[name] ?? "RS"}${hash.name.slice("SHA-".length)}`];
  if (namedCurve) return [`ES${namedCurve.slice("P-".length)}`];
  return length ? [`A${length}GCM`] : ["EdDSA", name];
}

/** @type {(jwk: Jwk, state: KeyState) => void} */
function checkRestrictions({ alg, ext, key_ops: operations, use }, { algorithm, extractable, usages }) {
  if (alg !== undefined && !jwkAlgorithms(algorithm).includes(alg)) throw invalidKey();
  if (use !== undefined && use !== (algorithm.name === "AES-GCM" ? "enc" : "sig")) throw invalidKey();
  if ((ext === false && extractable) || (operations && usages.some((usage) => !operations.includes(usage))))
    throw invalidKey();
}

/** @type {(format: string, data: unknown, algorithm: unknown, extractable: unknown, usages: Iterable<string>) => Promise<CryptoKey>} */
export async function importKey(format, data, given, extractable, usages) {
  if (!["raw", "jwk", "spki", "pkcs8"].includes(format))
    throw new TypeError("the format of a key is raw, jwk, spki or pkcs8");
  const algorithm = algorithmOf(given, Object.keys(IMPORTERS));
  const jwk = format === "jwk" ? /** @type {Jwk} */ (data) : undefined;
  const importer =
    format === "pkcs8" || jwk?.d !== undefined ? importPrivate : /** @type {Importer} */ (IMPORTERS[algorithm.name]);
  const material = importer(format, data, algorithm);

  const wanted = new Set(usages);
  const allowed = (USAGES[material.type] ?? USAGES[algorithm.name] ?? []).filter((usage) => wanted.has(usage));
  if (
    wanted.size > allowed.length ||
    (wanted.size === 0 && material.type !== "public") ||
    (extractable && algorithm.name === "PBKDF2")
  ) {
    throw new DOMException("the usages do not fit the key", "SyntaxError");
  }

  const state = { ...material, extractable: Boolean(extractable), usages: allowed };
  if (jwk) checkRestrictions(jwk, state);
  const key = /** @type {CryptoKey} */ (Object.create(CryptoKey.prototype));
  keys.set(key, state);
  return key;
}
