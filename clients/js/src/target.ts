// Turns keys and terms into the path and query of a request, or throws if those would say something else.

import { isBuiltIn, kindOf, unboxed, wellFormed } from "./encode.js";

export type Query = Record<string, unknown>;

function hasOwnText(value: unknown): boolean {
  if (typeof value === "number") return Number.isFinite(value);
  if (typeof value !== "object") return ["string", "boolean", "bigint"].includes(typeof value);
  if (value === null || isBuiltIn(value)) return kindOf(value) === "URL";
  // An id's class, for example, has a `toString` of its own.
  return (value as { toString?: () => string }).toString?.().startsWith("[object ") === false;
}

function textOf(given: unknown, name: string): string {
  const value = unboxed(given);
  if (kindOf(value) === "Uint8Array")
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(value as Uint8Array);
  if (!hasOwnText(value))
    throw new TypeError(`${name} must be text or a number, not ${typeof value === "number" ? value : kindOf(value)}`);
  return wellFormed(String(value), name);
}

export function termOf(value: unknown, name: string): string {
  if (kindOf(value) !== "Date") return textOf(value, `\`${name}\``);
  if (Number.isNaN(Number(value))) throw new TypeError(`\`${name}\` is an invalid Date`);
  // A stored value has its dates in this form.
  return (value as Date).toISOString();
}

export const keyOf = (key: unknown): string => textOf(key, "a key or a name");

export function target(segments: string[], query: Query = {}): string {
  const path = segments.map(keyOf);
  // A URL cannot carry these, not even percent-encoded.
  if (path.some((one) => one === "." || one === "..")) throw new TypeError("a key cannot be `.` or `..`");
  const given = Object.entries(query).filter(([, value]) => value !== undefined);
  const text = given.map(([name, value]) => `${name}=${encodeURIComponent(termOf(value, name))}`).join("&");
  return `/v1/${path.map(encodeURIComponent).join("/")}${text && "?"}${text}`;
}

/** A prefix, a term or a time in place of the options would be ignored in silence. */
export function checked<T extends object>(options: T): T {
  if (kindOf(options) !== "Object")
    throw new TypeError(`give the options as an object with names, not as ${kindOf(options)}`);
  return options;
}

export const duration = (ms: number | undefined): string | undefined => (ms === undefined ? ms : `${Math.round(ms)}ms`);
