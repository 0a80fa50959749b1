// `Date`, with Node's results for text. QuickJS's own parser takes the "-" of an offset for a separator.

import { isObject } from "./text.js";

/** @typedef {(string | undefined)[]} Digits */

const BuiltinDate = globalThis.Date;
let movedMs = 0;

/** @type {(ms: number) => void} Follows the node's clock, which `ringfort app test` moves. */
export function moveClock(ms) {
  movedMs = ms;
}
export const systemNow = BuiltinDate.now;
const now = () => systemNow() + movedMs;

const ISO =
  /^(\d{4}|[+-]\d{6})(?:-(\d\d)(?:-(\d\d))?)?(?:T(\d\d):(\d\d)(?::(\d\d)(?:\.(\d+))?)?(?:Z|([+-])([01]\d|2[0-3]):?([0-5]\d))?)?$/i;
const CLOCK =
  /(?<![\da-z:+])(?<!(?:gmt|utc?|z)\s*-)(\d\d?):(\d\d?)(?::(\d\d?)(?:\.(\d+))?)?(?=$|[\s+z-])(?:\s+([ap])m\b)?/;
const ZONE = /(?<![a-z])(z|utc?|gmt|[ecmp][sd]t)(?![a-z])/;
const OFFSET = /(?:^|\s)([+-])(?:(\d\d?):([0-5]\d)|(\d\d?)(\d\d)|(\d\d?))(?=$|\s)/;
/** Numbers and words. A hyphen must directly follow one. */
const CALENDAR = /^(?:\d{1,6}(?!\d)-?|[a-z\xc0-\u1600]+(?![a-z\xc0-\u1600])-?|[\s,./])+$/;
const MONTHS = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
/** @type {Record<string, number>} */
const ZONE_HOURS = { edt: -4, est: -5, cdt: -5, cst: -6, mdt: -6, mst: -7, pdt: -7, pst: -8 };
/** Bounds the work of the patterns. */
const TEXT_MAX = 256;
const HOUR_MS = 3_600_000;

/** @type {(year: number, month: number, day: number) => number} As in Node, 30 February is a day in March. */
function midnightOf(year, month, day) {
  if (month < 1 || month > 12 || day < 1 || day > 31) return NaN;
  return new BuiltinDate(0).setUTCFullYear(year, month - 1, day);
}

/** @type {(digits: Digits) => number} */
function timeOfDay([hour = "0", minute = "0", second = "0", fraction = "", half]) {
  if (Number(minute) > 59 || Number(second) > 59 || (half && Number(hour) > 12)) return NaN;

  const hours = half ? (Number(hour) % 12) + (half === "p" ? 12 : 0) : Number(hour);
  const ms =
    hours * HOUR_MS + Number(minute) * 60_000 + Number(second) * 1000 + Number(fraction.slice(0, 3).padEnd(3, "0"));
  return ms > 24 * HOUR_MS ? NaN : ms;
}

/** @type {(digits: Digits) => number} */
const offsetOf = ([sign, hours = "0", minutes = "0"]) =>
  (sign === "-" ? -1 : 1) * (Number(hours) * HOUR_MS + Number(minutes) * 60_000);

/** @type {(text: string, allowsWords: boolean) => number} Reads "7/1/26", "2026/07/01" or "wed, 1 jul 2026". */
function parseCalendar(text, allowsWords) {
  if (!CALENDAR.test(text) || /^\d{4}-\d\d-\d\d-/.test(text)) return NaN;

  const numbers = [];
  let namedMonth = 0;
  for (const [, digits, word = "", next] of text.matchAll(/(\d+)|([^\d\s,./-]+)(?=(\d)|)/g)) {
    if (digits) numbers.push(Number(digits));
    else if (MONTHS.includes(word.slice(0, 3))) namedMonth = MONTHS.indexOf(word.slice(0, 3)) + 1;
    // Only a leading word, such as a weekday, may be ignored. A later one may be an unknown zone.
    else if (numbers.length > 0 || next || !allowsWords) return NaN;
  }
  if (numbers.length === 0 || numbers.length > 3) return NaN;

  const [first = 1, second = 1, third = 1] = numbers;
  const startsWithYear = first < 1 || first > 31;
  /** @type {(year: number) => number} */
  const fullYear = (year) => (year >= 100 ? year : year + (year < 50 ? 2000 : 1900));
  if (namedMonth)
    return startsWithYear
      ? midnightOf(fullYear(first), namedMonth, second)
      : midnightOf(fullYear(second), namedMonth, first);
  return startsWithYear ? midnightOf(fullYear(first), second, third) : midnightOf(fullYear(third), first, second);
}

/** @type {(text: string) => number} Takes the time of day and the zone out; the rest must be a day. */
function parseInformal(text) {
  const clock = CLOCK.exec(text);
  const start = clock?.index ?? ZONE.exec(text)?.index;
  if (start === undefined) return parseCalendar(text, true);

  const head = text.slice(0, start);
  // Node takes the "08" of "2026-08:05" for the rest of an ISO date.
  if (clock && /^\d{4}-(\d\d-)?$/.test(head)) return NaN;

  let tail = text.slice(start + (clock?.[0].length ?? 0));
  const zoneHours = ZONE_HOURS[ZONE.exec(tail)?.[1] ?? ""] ?? 0;
  const offset = OFFSET.exec(tail.replace(ZONE, " "));
  const offsetMs = offset ? offsetOf(offset.slice(1).filter(Boolean)) : zoneHours * HOUR_MS;
  // An offset may follow "GMT". A name after the offset, as in Go's "+0000 UTC", must agree with it.
  const isNameLast = offset && (ZONE.exec(tail)?.index ?? 0) > offset.index;
  if (offset && (isNameLast ? offsetMs !== zoneHours * HOUR_MS : zoneHours !== 0)) return NaN;
  if (!clock && !/\d/.test(head)) return NaN;
  tail = tail.replace(ZONE, " ").replace(OFFSET, " ");

  const day = parseCalendar(`${head} ${tail}`, /\d/.test(head));
  return day + timeOfDay(clock?.slice(1) ?? []) - offsetMs;
}

/** @type {(value: unknown) => number} */
function parse(value) {
  const text = `${value}`;
  if (text.length > TEXT_MAX || text.startsWith("-000000")) return NaN;

  const iso = ISO.exec(text);
  const ms = iso
    ? midnightOf(Number(iso[1]), Number(iso[2] ?? 1), Number(iso[3] ?? 1)) +
      timeOfDay(iso.slice(4, 8)) -
      offsetOf(iso.slice(8))
    : parseInformal(text.toLowerCase().replace(/\s\([^()]*\)/g, " "));
  return Math.abs(ms) <= 8.64e15 ? ms : NaN;
}

/** @type {(value: unknown) => unknown} */
function timeOf(value) {
  if (typeof value === "string") return parse(value);
  if (!isObject(value) || value instanceof BuiltinDate) return value;

  const convert = Reflect.get(value, Symbol.toPrimitive);
  const primitive = convert ? convert.call(value, "default") : value.valueOf();
  return typeof primitive === "string" ? parse(primitive) : isObject(primitive) ? parse(value) : primitive;
}

/**
 * @param {unknown[]} values
 * @returns {unknown}
 */
export function Date(...values) {
  if (!new.target) return new BuiltinDate(now()).toString();
  if (values.length < 2) values[0] = values.length === 0 ? now() : timeOf(values[0]);
  return Reflect.construct(BuiltinDate, values, new.target);
}

Object.defineProperty(Date, "length", { value: BuiltinDate.length });
Object.defineProperty(Date, "prototype", { value: BuiltinDate.prototype });
for (const value of [now, BuiltinDate.UTC, parse])
  Object.defineProperty(Date, value.name, { value, writable: true, configurable: true });
BuiltinDate.prototype.constructor = Date;

for (const name of /** @type {const} */ (["toString", "toTimeString"])) {
  const builtin = BuiltinDate.prototype[name];
  BuiltinDate.prototype[name] = function () {
    return builtin.call(this).replace(/GMT\+0000$/, "$& (Coordinated Universal Time)");
  };
}
