// Turns a value into the body of a request, or throws if the body would say something else.

export interface Encoded {
  body: BodyInit;
  headers: Record<string, string>;
}

/** Such as `Map`. Unlike `instanceof`, this also knows the objects of another realm. */
export const kindOf = (value: unknown): string => Object.prototype.toString.call(value).slice(8, -1);

/** Whether it is of a class such as `Map`, `Error` or `Blob`, whose content JSON does not see. */
export const isBuiltIn = (value: object): boolean => kindOf(value) !== "Object" && kindOf(value) in globalThis;

export function unboxed(value: unknown): unknown {
  return ["Number", "String", "Boolean", "BigInt"].includes(kindOf(value)) ? (value as object).valueOf() : value;
}

/** `fetch` would replace half of a surrogate pair in silence. */
export function wellFormed(text: string, name: string): string {
  if (!text.isWellFormed()) throw new TypeError(`${name} has half of a surrogate pair, which UTF-8 cannot hold`);
  return text;
}

function fitsJson(value: unknown): boolean {
  if (typeof value === "number") return Number.isFinite(value);
  if (typeof value !== "object") return typeof value === "string" || typeof value === "boolean";
  if (value === null || Array.isArray(value)) return true;
  if (isBuiltIn(value) || Symbol.asyncIterator in value || typeof (value as { then?: unknown }).then === "function")
    return false;
  const prototype: unknown = Object.getPrototypeOf(value);
  const isPlain = prototype === null || Object.getPrototypeOf(prototype) === null;
  // An instance without public fields would become `{}`.
  return isPlain || Object.keys(value).length > 0;
}

function json(value: unknown): string {
  const paths = new Map<unknown, string>();
  return JSON.stringify(value, function (this: Record<string, unknown>, name, given: unknown) {
    const parent = paths.get(this);
    const step = Array.isArray(this) ? `[${name}]` : `.${name}`;
    if (given === undefined && parent && !Array.isArray(this)) return undefined;
    const path = parent ? parent + step : "value";
    const member = unboxed(given);
    if (member === null && kindOf(this[name]) === "Date") throw new TypeError(`${path} is an invalid Date`);
    if (!fitsJson(member)) {
      const what = typeof member === "number" ? member : kindOf(member);
      throw new TypeError(
        `JSON cannot hold ${path} (${what}); convert it to text, a number, an array or a plain object`,
      );
    }
    if (typeof member === "object") paths.set(member, path);
    return member;
  });
}

export async function encode(value: unknown): Promise<Encoded> {
  const as = (type: string, body: BodyInit): Encoded => ({ body, headers: { "Content-Type": type } });
  // A copy, so that a repeat sends the same bytes, and because `fetch` takes no shared memory.
  const bytes = (view: Uint8Array): Encoded => as("application/octet-stream", view.slice());
  if (typeof value === "string") return as("text/plain; charset=utf-8", wellFormed(value, "the value"));
  if (ArrayBuffer.isView(value)) return bytes(new Uint8Array(value.buffer, value.byteOffset, value.byteLength));
  switch (kindOf(value)) {
    case "ArrayBuffer":
    case "SharedArrayBuffer":
      return bytes(new Uint8Array(value as ArrayBuffer));
    case "Blob":
    case "File":
      return bytes(new Uint8Array(await (value as Blob).arrayBuffer()));
    case "ReadableStream":
      throw new TypeError("a stream cannot be sent twice; pass `await new Response(stream).blob()`");
    default:
      return as("application/json", json(value));
  }
}
