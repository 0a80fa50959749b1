// What the engine gives the prelude: `../natives.rs`, and the globals of QuickJS beyond the language.

/** A string stands for its UTF-8. */
type Bytes = string | Uint8Array;

/** In every string argument, U+FFFD replaces half of a surrogate pair. Headers are names and values, each followed by a line feed. */
interface Native {
  /** To the store, to objects, to each server and as lookups in the cache. */
  readonly requestsMax: [number, number, number, number];
  /** Undefined for a job, a timer, and a call that has ended. */
  senderOf(call: number): number | undefined;
  respond(call: number, status: number, headers: string, body: Bytes): void;
  /** False if the call has ended. */
  request(request: number, call: number, method: string, path: string, headers: string, body: Bytes): boolean;
  fail(call: number, error: unknown): void;
  noteUnhandled(error: unknown): void;
  /** The report of a status 500 names the last of these errors. */
  noteLogged(error: unknown): void;
  /** A bundle keeps a part only if it is a string literal of the app. */
  log(level: "debug" | "info" | "warn" | "error", parts: string[]): void;
  alarm(name: string, on: boolean): void;
  missingSecret(call: number, name: string): void;
  /** Undefined if the timer will never fire. */
  setTimer(ms: number): number | undefined;
  clearTimer(timer: number): void;

  encode(text: string): Uint8Array<ArrayBuffer>;
  /** Keeps a byte order mark. Undefined for invalid bytes if `fatal`. */
  decode(label: string, bytes: Bytes, fatal: boolean): string | undefined;
  encodingName(label: string): string | undefined;
  /** The lines are href, protocol, username, password, host, hostname, port, pathname, search, hash and origin. */
  parseUrl(input: string, base: string | undefined): string | undefined;
  /** Undefined if the URL stays as it is. */
  changeUrl(href: string, part: string, value: string): string | undefined;
  random(length: number): Uint8Array<ArrayBuffer> | undefined;
  /** `hash` is SHA-1, SHA-256, SHA-384 or SHA-512. */
  digest(hash: string, data: Bytes): Uint8Array<ArrayBuffer> | undefined;
  /** `scheme` is Ed25519, or the hash of an HMAC. */
  sign(scheme: string, secret: Bytes, data: Bytes): Uint8Array<ArrayBuffer> | undefined;
  /** `scheme` is an algorithm or a curve. Undefined if it does not exist with this hash. */
  verify(
    scheme: string,
    hash: string,
    key: [bytes: Bytes, rsaExponent: Bytes],
    data: Bytes,
    signature: Bytes,
  ): boolean | undefined;
  /** Modulus and exponent. */
  parseRsaKey(spki: Bytes): Uint8Array[] | undefined;
  encrypt(key: Bytes, nonce: Bytes, additional: Bytes, data: Bytes): Uint8Array<ArrayBuffer> | undefined;
  decrypt: Native["encrypt"];
  pbkdf2(
    hash: string,
    password: Bytes,
    salt: Bytes,
    iterations: number,
    length: number,
  ): Uint8Array<ArrayBuffer> | undefined;

  /** The line of `../locales.ndjson` with this name. */
  localeTable(name: string): string | undefined;
  canonicalLocale(tag: string): string | undefined;
  /** As IANA spells it. */
  zoneName(name: string): string | undefined;
  /** In seconds east of Greenwich. */
  zoneOffset(zone: string, unixSeconds: number): number | undefined;
  collator(
    locale: string,
    sensitivity: string,
    caseFirst: string,
    numeric: boolean | undefined,
    ignoresPunctuation: boolean,
  ): ((left: unknown, right: unknown) => number) | undefined;
  /** Makes it falsy, with the type "undefined", like a browser's `document.all`. */
  makeUndetectable(value: object): void;
}

declare const __ringfortNative: Native;

declare const performance: { now(): number };

declare class DOMException extends Error {
  constructor(message?: string, name?: string);
}
