// `structuredClone`, for the types of the language.

import { Blob } from "./blob.js";
import { isObject } from "./text.js";

/** @typedef {new (buffer: unknown, offset: number, length: unknown) => object} ViewClass */

const ERRORS = [EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError];

const refusal = () => new DOMException("the value cannot be cloned", "DataCloneError");

/** @type {(value: unknown) => string} */
export const tagOf = (value) => Object.prototype.toString.call(value).slice("[object ".length, -1);

/** @type {(target: object, key: string, value: unknown, enumerable: boolean) => object} Assigning would obey a key `__proto__`. */
const define = (target, key, value, enumerable) =>
  Object.defineProperty(target, key, { value, enumerable, writable: true, configurable: true });

/** @type {(value: object, seen: Map<object, object>) => object} A copy without the members, which may refer back to it. */
function shellOf(value, seen) {
  const tag = tagOf(value);
  if (tag === "Object") return {};
  if (Array.isArray(value)) return new Array(value.length);
  if (value instanceof Blob) return new Blob([value], value);
  if (value instanceof Map) return new Map();
  if (value instanceof Set) return new Set();
  if (value instanceof Date) return new Date(value.getTime());
  if (value instanceof RegExp) return new RegExp(value.source, value.flags);
  if (value instanceof ArrayBuffer && !value.detached) return value.slice(0);
  if (ArrayBuffer.isView(value)) {
    const View = /** @type {ViewClass} */ (Reflect.get(globalThis, tag));
    return new View(clone(value.buffer, seen), value.byteOffset, "length" in value ? value.length : value.byteLength);
  }
  if (value instanceof DOMException) return new DOMException(value.message, value.name);
  if (value instanceof Error) {
    const Class = ERRORS.find((known) => known.name === value.name) ?? Error;
    return define(new Class(value.message), "stack", value.stack, false);
  }
  if (["BigInt", "Boolean", "Number", "String"].includes(tag)) return new Object(value.valueOf());
  throw refusal();
}

/** @type {(value: unknown, seen: Map<object, object>) => unknown} */
function clone(value, seen) {
  if (typeof value === "symbol") throw refusal();
  if (!isObject(value)) return value;
  if (seen.has(value)) return seen.get(value);
  const copy = shellOf(value, seen);
  seen.set(value, copy);
  if (copy.constructor === Object || Array.isArray(copy)) {
    for (const key of Object.keys(value)) define(copy, key, clone(Reflect.get(value, key), seen), true);
  } else if (value instanceof Map && copy instanceof Map) {
    value.forEach((member, key) => copy.set(clone(key, seen), clone(member, seen)));
  } else if (value instanceof Set && copy instanceof Set) {
    value.forEach((member) => copy.add(clone(member, seen)));
  } else if (value instanceof Error && Object.hasOwn(value, "cause")) {
    define(copy, "cause", clone(value.cause, seen), false);
  }
  return copy;
}

/** @type {(value: unknown, options?: { transfer?: Iterable<ArrayBuffer> }) => unknown} */
export function structuredClone(value, options) {
  const buffers = [...(options?.transfer ?? [])];
  if (
    buffers.some(
      (buffer, index) => !(buffer instanceof ArrayBuffer) || buffer.detached || buffers.indexOf(buffer) < index,
    )
  )
    throw refusal();
  const copy = clone(value, new Map());
  for (const buffer of buffers) buffer.transfer(0);
  return copy;
}
