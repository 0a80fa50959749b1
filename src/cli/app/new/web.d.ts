// The Web APIs of Ringfort's runtime. Use these in place of TypeScript's libraries `dom` and `webworker`, which declare more.

type BufferSource = ArrayBuffer | ArrayBufferView;
type HeadersInit = Record<string, string> | Iterable<readonly string[]>;
type BodyInit = string | BufferSource | Blob | FormData | URLSearchParams | ReadableStream | AsyncIterable<Uint8Array>;
type RequestInfo = Request | string;

declare const self: typeof globalThis;
declare const performance: { now(): number };
declare const console: Record<
  "debug" | "log" | "info" | "warn" | "error" | "trace" | "assert" | "dir" | "table",
  (...values: unknown[]) => void
>;

declare function atob(base64: string): string;
declare function btoa(text: string): string;
declare function queueMicrotask(callback: () => void): void;
declare function setTimeout(callback: (...values: any[]) => void, ms?: number, ...values: unknown[]): number;
declare function clearTimeout(timer: number | undefined): void;
declare function structuredClone<T>(value: T, options?: { transfer?: ArrayBuffer[] }): T;

declare class DOMException extends Error {
  constructor(message?: string, name?: string);
  readonly code: number;
}

/** What headers, queries and forms share. */
interface NamedValues<Value> extends Iterable<[string, Value]> {
  get(name: string): Value | null;
  has(name: string): boolean;
  delete(name: string): void;
  entries(): IterableIterator<[string, Value]>;
  keys(): IterableIterator<string>;
  values(): IterableIterator<Value>;
  forEach(visit: (value: Value, name: string) => void): void;
}

interface Headers extends NamedValues<string> {
  append(name: string, value: string): void;
  set(name: string, value: string): void;
  getSetCookie(): string[];
}
declare const Headers: new (init?: HeadersInit) => Headers;

interface URLSearchParams extends NamedValues<string> {
  readonly size: number;
  getAll(name: string): string[];
  has(name: string, value?: string): boolean;
  delete(name: string, value?: string): void;
  append(name: string, value: string): void;
  set(name: string, value: string): void;
  sort(): void;
}
declare const URLSearchParams: new (init?: string | HeadersInit) => URLSearchParams;

interface FormData extends NamedValues<string | File> {
  getAll(name: string): (string | File)[];
  append(name: string, value: string | Blob, fileName?: string): void;
  set(name: string, value: string | Blob, fileName?: string): void;
}
declare const FormData: new () => FormData;

declare class URL {
  constructor(url: string | URL, base?: string | URL);
  static canParse(url: string | URL, base?: string | URL): boolean;
  static parse(url: string | URL, base?: string | URL): URL | null;
  readonly origin: string;
  readonly searchParams: URLSearchParams;
  href: string;
  protocol: string;
  username: string;
  password: string;
  host: string;
  hostname: string;
  port: string;
  pathname: string;
  search: string;
  hash: string;
  toJSON(): string;
}

/** The `body` of a request or response. It has one chunk, and no constructor. */
interface ReadableStream<Chunk = Uint8Array> extends AsyncIterable<Chunk> {
  readonly locked: boolean;
  cancel(): Promise<void>;
  getReader(): { read(): Promise<IteratorResult<Chunk, undefined>>; cancel(): Promise<void>; releaseLock(): void };
}

declare class Blob {
  constructor(parts?: Iterable<string | BufferSource | Blob>, options?: { type?: string });
  readonly size: number;
  readonly type: string;
  slice(start?: number, end?: number, type?: string): Blob;
  stream(): ReadableStream;
  text(): Promise<string>;
  bytes(): Promise<Uint8Array>;
  arrayBuffer(): Promise<ArrayBuffer>;
}

declare class File extends Blob {
  constructor(
    parts: Iterable<string | BufferSource | Blob>,
    name: string,
    options?: { type?: string; lastModified?: number },
  );
  readonly name: string;
  readonly lastModified: number;
}

interface Body extends Pick<Blob, "text" | "bytes" | "arrayBuffer"> {
  readonly headers: Headers;
  readonly body: ReadableStream | null;
  readonly bodyUsed: boolean;
  json(): Promise<any>;
  blob(): Promise<Blob>;
  formData(): Promise<FormData>;
}

interface RequestInit {
  method?: string;
  headers?: HeadersInit;
  body?: BodyInit | null;
  signal?: AbortSignal | null;
}

interface Request extends Body {
  readonly method: string;
  readonly url: string;
  /** That of an incoming request never aborts. */
  readonly signal: AbortSignal;
  clone(): Request;
}
declare const Request: new (input: RequestInfo | URL, init?: RequestInit) => Request;

interface ResponseInit {
  status?: number;
  statusText?: string;
  headers?: HeadersInit;
}

interface Response extends Body {
  readonly status: number;
  readonly statusText: string;
  readonly ok: boolean;
  readonly type: string;
  readonly url: string;
  readonly redirected: boolean;
  clone(): Response;
}
declare const Response: {
  new (body?: BodyInit | null, init?: ResponseInit): Response;
  json(value: unknown, init?: ResponseInit): Response;
  redirect(url: string | URL, status?: number): Response;
  error(): Response;
};

declare class TextEncoder {
  readonly encoding: string;
  encode(text?: string): Uint8Array;
  encodeInto(text: string, target: Uint8Array): { read: number; written: number };
}

declare class TextDecoder {
  constructor(label?: string, options?: { fatal?: boolean; ignoreBOM?: boolean });
  readonly encoding: string;
  decode(bytes?: BufferSource, options?: { stream?: boolean }): string;
}

declare class Event {
  constructor(type: string, init?: { cancelable?: boolean });
  readonly type: string;
  readonly target: EventTarget | null;
  readonly timeStamp: number;
  readonly defaultPrevented: boolean;
  preventDefault(): void;
  stopImmediatePropagation(): void;
}

declare class CustomEvent<Detail = unknown> extends Event {
  constructor(type: string, init?: { cancelable?: boolean; detail?: Detail });
  readonly detail: Detail;
}

type EventListener = ((event: Event) => void) | { handleEvent(event: Event): void };

declare class EventTarget {
  addEventListener(type: string, listener: EventListener, options?: { once?: boolean; signal?: AbortSignal }): void;
  removeEventListener(type: string, listener: EventListener): void;
  dispatchEvent(event: Event): boolean;
}

declare class AbortSignal extends EventTarget {
  private constructor();
  static abort(reason?: unknown): AbortSignal;
  static any(signals: Iterable<AbortSignal>): AbortSignal;
  static timeout(ms: number): AbortSignal;
  readonly aborted: boolean;
  readonly reason: unknown;
  onabort: ((event: Event) => void) | null;
  throwIfAborted(): void;
}

declare class AbortController {
  readonly signal: AbortSignal;
  abort(reason?: unknown): void;
}

type KeyUsage = "sign" | "verify" | "encrypt" | "decrypt" | "deriveBits" | "deriveKey";
type HashName = "SHA-1" | "SHA-256" | "SHA-384" | "SHA-512";
type SignatureName = "HMAC" | "Ed25519" | "ECDSA" | "RSASSA-PKCS1-v1_5" | "RSA-PSS";
type NamedAlgorithm<Name> =
  | Name
  | {
      name: Name;
      hash?: NamedAlgorithm<HashName>;
      length?: number;
      namedCurve?: "P-256" | "P-384";
      saltLength?: number;
    };
type AesGcmParams = { name: "AES-GCM"; iv: BufferSource; additionalData?: BufferSource; tagLength?: 128 };
type Pbkdf2Params = { name: "PBKDF2"; hash: NamedAlgorithm<HashName>; salt: BufferSource; iterations: number };

interface JsonWebKey extends Partial<
  Record<"kty" | "kid" | "alg" | "use" | "crv" | "k" | "n" | "e" | "x" | "y" | "d", string>
> {
  ext?: boolean;
  key_ops?: string[];
}

declare class CryptoKey {
  private constructor();
  readonly type: "secret" | "public" | "private";
  readonly algorithm: { name: string };
  readonly extractable: boolean;
  readonly usages: KeyUsage[];
}

interface SubtleCrypto {
  digest(hash: NamedAlgorithm<HashName>, data: BufferSource): Promise<ArrayBuffer>;
  sign(algorithm: NamedAlgorithm<"HMAC" | "Ed25519">, key: CryptoKey, data: BufferSource): Promise<ArrayBuffer>;
  verify(
    algorithm: NamedAlgorithm<SignatureName>,
    key: CryptoKey,
    signature: BufferSource,
    data: BufferSource,
  ): Promise<boolean>;
  encrypt(algorithm: AesGcmParams, key: CryptoKey, data: BufferSource): Promise<ArrayBuffer>;
  decrypt(algorithm: AesGcmParams, key: CryptoKey, data: BufferSource): Promise<ArrayBuffer>;
  deriveBits(algorithm: Pbkdf2Params, key: CryptoKey, bits: number): Promise<ArrayBuffer>;
  deriveKey(
    algorithm: Pbkdf2Params,
    key: CryptoKey,
    derived: NamedAlgorithm<"AES-GCM" | "HMAC">,
    extractable: boolean,
    usages: KeyUsage[],
  ): Promise<CryptoKey>;
  generateKey(
    algorithm: NamedAlgorithm<"AES-GCM" | "HMAC">,
    extractable: boolean,
    usages: KeyUsage[],
  ): Promise<CryptoKey>;
  importKey(
    format: "raw" | "jwk" | "spki" | "pkcs8",
    key: BufferSource | JsonWebKey,
    algorithm: NamedAlgorithm<SignatureName | "AES-GCM" | "PBKDF2">,
    extractable: boolean,
    usages: KeyUsage[],
  ): Promise<CryptoKey>;
  /** Only secret keys. */
  exportKey(format: "raw", key: CryptoKey): Promise<ArrayBuffer>;
  exportKey(format: "jwk", key: CryptoKey): Promise<JsonWebKey>;
}

declare const crypto: {
  readonly subtle: SubtleCrypto;
  getRandomValues<T extends ArrayBufferView>(array: T): T;
  randomUUID(): string;
};
