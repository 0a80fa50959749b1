// `console`. Each argument stays a part of its own, so that a bundle can keep the app's literals and drop the rest.

import { tagOf } from "./clone.js";
import { Headers } from "./headers.js";
import { native } from "./native.js";
import { Request } from "./request.js";
import { Response } from "./response.js";
import { isObject } from "./text.js";
import { URL, URLSearchParams } from "./url.js";

/** @typedef {{ parents: object[], room: number }} Walk */

const DEPTH_MAX = 4;
/** In one argument, over all levels. */
const MEMBERS_MAX = 100;
const NESTED_TEXT_MAX = 200;
const CAUSES_MAX = 4;

/** @type {(text: string) => string} */
const cut = (text) => (text.length > NESTED_TEXT_MAX ? `${text.slice(0, NESTED_TEXT_MAX)}…` : text);

/** @type {<T>(members: Iterable<T>, walk: Walk, describe: (member: T) => string) => string} */
function list(members, walk, describe) {
  const texts = [];
  for (const member of members) {
    if (walk.room-- <= 0) return [...texts, "…"].join(", ");
    texts.push(describe(member));
  }
  return texts.join(", ");
}

/** @type {(value: object, walk: Walk) => string} */
function showMembers(value, walk) {
  const tag = tagOf(value);
  const prefix = tag === "Object" || tag === "Array" ? "" : `${tag} `;
  if (value instanceof Map || value instanceof Headers || value instanceof URLSearchParams) {
    return `${prefix}{${list(value, walk, (pair) => `${show(pair[0], walk)} => ${show(pair[1], walk)}`)}}`;
  }
  if (Array.isArray(value) || value instanceof Set || (ArrayBuffer.isView(value) && Symbol.iterator in value)) {
    return `${prefix}[${list(/** @type {Iterable<unknown>} */ (value), walk, (member) => show(member, walk))}]`;
  }
  const members = list(Object.keys(value), walk, (key) => {
    // Logging must not run the app's getters.
    const property = Object.getOwnPropertyDescriptor(value, key);
    return `${cut(key)}: ${property?.get ? "[getter]" : show(property?.value, walk)}`;
  });
  return `${prefix}{${members}}`;
}

/** @type {(value: unknown, walk: Walk) => string} */
function show(value, walk) {
  if (typeof value === "string") return JSON.stringify(cut(value));
  if (typeof value === "function") return `[function ${cut(value.name)}]`;
  if (!isObject(value) || value instanceof Error || value instanceof RegExp || value instanceof URL)
    return cut(String(value));
  if (value instanceof Date) return value.toJSON() ?? "Invalid Date";
  if (value instanceof ArrayBuffer) return `[ArrayBuffer of ${value.byteLength} bytes]`;
  if (value instanceof Request) return `[Request ${value.method} ${cut(value.url)}]`;
  if (value instanceof Response) return `[Response ${value.status}]`;
  if (walk.parents.includes(value)) return "[circular]";
  if (walk.parents.length >= DEPTH_MAX) return `[${tagOf(value)}]`;
  walk.parents.push(value);
  const text = showMembers(value, walk);
  walk.parents.pop();
  return text;
}

/** @type {(error: unknown, walk: Walk) => string} */
function showError(error, walk) {
  if (!(error instanceof Error)) return `${show(error, { parents: [], room: MEMBERS_MAX })}\n`;

  const causes = [...("cause" in error ? [error.cause] : []), ...(error instanceof AggregateError ? error.errors : [])];
  const shown = causes.map((cause) => (walk.room-- > 0 ? `Caused by ${showError(cause, walk)}` : ""));
  return `${error.name}: ${error.message}\n${error.stack ?? ""}${shown.join("")}`;
}

/** @typedef {Parameters<Native["log"]>[0]} Level */

/** @type {(level: Level, value: unknown) => string} */
function partOf(level, value) {
  if (typeof value === "string") return value;
  try {
    if (!(value instanceof Error)) return show(value, { parents: [], room: MEMBERS_MAX });
    if (level === "error") native.noteLogged(value);
    return showError(value, { parents: [], room: CAUSES_MAX });
  } catch {
    return "[unreadable]";
  }
}

/** @type {(level: Level) => (...values: unknown[]) => void} */
const logger =
  (level) =>
  (...values) =>
    native.log(
      level,
      values.map((value) => partOf(level, value)),
    );

const info = logger("info");
const debug = logger("debug");
const error = logger("error");
const ignore = () => {};

export const console = {
  debug,
  trace: debug,
  info,
  log: info,
  dir: info,
  table: info,
  group: info,
  groupCollapsed: info,
  warn: logger("warn"),
  error,
  clear: ignore,
  count: ignore,
  countReset: ignore,
  groupEnd: ignore,
  time: ignore,
  timeEnd: ignore,
  timeLog: ignore,

  /** @type {(holds: unknown, ...values: unknown[]) => void} */
  assert(holds, ...values) {
    if (!holds) error("Assertion failed", ...values);
  },
};
