// `Intl.DateTimeFormat`. It looks its pattern up in a table, and gets offsets from the zone data that tasks use.

import { DATES, FIELDS, STYLES, TIMES, indexOf } from "./locale-tables.js";
import { bestLocale, countOption, localeOf, supportedLocalesOf, tableOf } from "./locales.js";
import { refuseOptions } from "./missing.js";
import { native } from "./native.js";

/** @typedef {import("./locale-tables.js").Locale} Locale */
/** @typedef {import("./locale-tables.js").Options} Options */
/** @typedef {{ type: string, literal?: string, width?: number, names?: string[] }} Field */

export const DATE_OPTIONS = ["year", "month", "day", "weekday", "dateStyle"];
export const TIME_OPTIONS = ["hour", "minute", "second", "fractionalSecondDigits", "timeStyle"];
const COMPONENTS = [
  "weekday",
  "era",
  "year",
  "month",
  "day",
  "hour",
  "minute",
  "second",
  "fractionalSecondDigits",
  "timeZoneName",
];

const FAR_FUTURE_MS = Date.UTC(9000);
/** The calendar repeats after 400 years, and with it the rules of each zone. */
const CYCLE_MS = 146_097 * 86_400_000;

/** @type {(ms: number) => number} The data ends a day before 9999-12-31, which many systems use for "never". */
const withinZoneData = (ms) => (ms > FAR_FUTURE_MS ? FAR_FUTURE_MS + ((ms - FAR_FUTURE_MS) % CYCLE_MS) : ms);

/** @type {(options: Options, names: string[]) => boolean} */
const hasAny = (options, names) => names.some((name) => options[name] !== undefined);

/** @type {(options?: Options) => Options} A copy that has the inherited options too. */
export function flatten(options) {
  /** @type {Options} */
  const all = {};
  for (const name in options) all[name] = options[name];
  return all;
}

/** @type {(options: Options, needed: string[], defaults: string[][]) => Options} Adds the three numbers of a date or time. */
export function withDefaults(options, needed, defaults) {
  if (hasAny(options, needed)) return flatten(options);
  return {
    ...flatten(options),
    ...Object.fromEntries(defaults.flatMap((names) => names.slice(0, 3)).map((name) => [name, "numeric"])),
  };
}

/** @type {(locale: Locale, options: Options) => unknown} */
function hourCycleOf(locale, { hour12, hourCycle = locale.hourCycle }) {
  if (hour12 === undefined) return hourCycle;
  // ECMA-402 since 2024, for all locales that the runtime has.
  return hour12 ? "h12" : "h23";
}

/** @type {(locale: Locale, options: Options) => string} */
function patternOf(locale, options) {
  /** @type {(table: number[], index: number) => string} */
  const lookUp = (table, index) => {
    const pattern = locale.patterns[table[index] ?? 0];
    if (pattern) return pattern;
    throw new RangeError(`Ringfort lacks a format with just ${COMPONENTS.filter((name) => options[name]).join(", ")}`);
  };

  if (hasAny(options, ["dateStyle", "timeStyle"])) {
    if (hasAny(options, COMPONENTS)) throw new TypeError("dateStyle and timeStyle allow no options for single fields");
    return lookUp(locale.styles, indexOf(STYLES, options));
  }
  if (!hasAny(options, ["era", "year", "month", "day"])) return lookUp(locale.times, indexOf(TIMES, options));

  const date = lookUp(locale.dates, indexOf(DATES, options));
  if (!hasAny(options, [...TIME_OPTIONS, "timeZoneName"])) return date;

  const time = lookUp(locale.times, indexOf(TIMES, { ...options, weekday: undefined }));
  return lookUp(locale.joins, indexOf(DATES, options)).replace("{date}", date).replace("{time}", time);
}

/** @type {(locale: Locale, options: Options) => Field[]} */
function fieldsOf(locale, options) {
  let pattern = patternOf(locale, options);
  const digits = countOption(options, "fractionalSecondDigits", 1, 3);
  if (digits) {
    if (!options.second || !options.minute)
      throw new RangeError("Ringfort lacks a format with fractionalSecondDigits and without minute and second");
    if (options.weekday && !options.day)
      throw new RangeError("Ringfort lacks a format with fractionalSecondDigits, a weekday and no day");
    pattern = pattern.replace(/\{s\d\}/, `$&${locale.digits.decimal}{S${digits}}`);
  }

  return Array.from(pattern.matchAll(/\{(\w)(#?)(\d*)\}|[^{]+/g), ([literal, letter = "", isName, number]) => {
    const type = FIELDS[letter];
    if (!type) return { type: "literal", literal };
    return isName ? { type, names: locale.names[Number(number)] } : { type, width: Number(number) };
  });
}

/** @type {(locale: Locale, offset: number, style: string) => string} */
function formatOffset({ offsets }, offset, style) {
  if (offset === 0) return `${offsets[style]}`;

  const long = new Date(Math.abs(offset) * 1000).toISOString().slice(11, 19).replace(/:00$/, "");
  return `${offset < 0 ? offsets.west : offsets.east}${style === "longOffset" ? long : long.replace(/^0|:00$/g, "")}`;
}

/** @type {(local: Date, hourCycle: unknown) => Record<string, number>} */
function numbersOf(local, hourCycle) {
  const year = local.getUTCFullYear();
  const hours = local.getUTCHours();
  const hour = { h11: hours % 12, h12: hours % 12 || 12, h24: hours || 24 }[`${hourCycle}`] ?? hours;
  return {
    era: Number(year > 0),
    year: year > 0 ? year : 1 - year,
    month: local.getUTCMonth() + 1,
    day: local.getUTCDate(),
    weekday: local.getUTCDay(),
    dayPeriod: Number(hours >= 12),
    hour,
    minute: local.getUTCMinutes(),
    second: local.getUTCSeconds(),
    fractionalSecond: local.getUTCMilliseconds(),
  };
}

/** @type {(field: Field, number: number) => string} */
function formatField({ type, names, width }, number) {
  if (names) return `${names[type === "month" ? number - 1 : number]}`;
  if (type === "fractionalSecond") return `${number}`.padStart(3, "0").slice(0, width);
  return width === 2 ? `0${number}`.slice(-2) : `${number}`;
}

export class DateTimeFormat {
  static supportedLocalesOf = supportedLocalesOf;

  #tag;
  #locale;
  #zone;
  /** @type {Options} */
  #options;
  #fields;

  /**
   * @param {unknown} [locales]
   * @param {Options} options
   */
  constructor(locales, options = {}) {
    refuseOptions(options, { calendar: "gregory", numberingSystem: "latn", dayPeriod: undefined });
    this.#tag = bestLocale(locales);
    this.#locale = localeOf(this.#tag);

    const requested = options.timeZone === undefined ? "UTC" : `${options.timeZone}`;
    if (/^[+-]/.test(requested)) throw new RangeError("Ringfort lacks offsets as time zones; give an IANA name");
    const zone = requested === "UTC" ? requested : native.zoneName(requested);
    if (zone === undefined) throw new RangeError("the time zone is unknown; give an IANA name such as Europe/Berlin");
    this.#zone = /** @type {Record<string, string>} */ (tableOf("aliases"))[zone] ?? zone;

    const complete = withDefaults(options, [...DATE_OPTIONS, ...TIME_OPTIONS], [DATE_OPTIONS]);
    this.#options = { ...complete, hourCycle: hourCycleOf(this.#locale, options) };
    this.#fields = fieldsOf(this.#locale, this.#options);
  }

  /** @returns {(date?: unknown) => string} */
  get format() {
    return (date) =>
      this.formatToParts(date)
        .map((part) => part.value)
        .join("");
  }

  /** @type {(date?: unknown) => { type: string, value: string }[]} */
  formatToParts(date = Date.now()) {
    const ms = new Date(Number(date)).getTime();
    if (Number.isNaN(ms)) throw new RangeError("Invalid time value");
    const offset = this.#zone === "UTC" ? 0 : native.zoneOffset(this.#zone, Math.floor(withinZoneData(ms) / 1000));
    if (offset === undefined) throw new RangeError("Ringfort lacks time zones before the year -9999");

    const numbers = numbersOf(new Date(ms + offset * 1000), this.#options.hourCycle);
    return this.#fields.map((field) => {
      const { type, literal } = field;
      if (type === "timeZoneName") return { type, value: this.#zoneName(offset, new Date(ms).getUTCFullYear()) };
      return { type, value: literal ?? formatField(field, numbers[type] ?? 0) };
    });
  }

  /** @type {(offset: number, year: number) => string} */
  #zoneName(offset, year) {
    const style = `${this.#options.timeZoneName ?? (this.#options.timeStyle === "full" ? "long" : "short")}`;
    if (style.endsWith("Offset")) return formatOffset(this.#locale, offset, style);

    const names = this.#locale.zoneNames[style]?.find(({ zones }) => zones.includes(this.#zone));
    if (!names && style === "short") return formatOffset(this.#locale, offset, "shortOffset");

    const name = names && (year >= names.since || this.#zone === "UTC") && names.byOffset[offset];
    if (name) return name;
    throw new RangeError(
      `Ringfort lacks the ${style} name of ${this.#zone} in ${year} for ${this.#tag}; use timeZoneName: "${style}Offset"`,
    );
  }

  /** @returns {Options} */
  resolvedOptions() {
    const { hourCycle, hour, timeStyle } = this.#options;
    /** @type {Options} */
    const resolved = { locale: this.#tag, calendar: "gregory", numberingSystem: "latn", timeZone: this.#zone };
    if (hour || timeStyle) Object.assign(resolved, { hourCycle, hour12: hourCycle === "h11" || hourCycle === "h12" });

    for (const name of [...COMPONENTS, "dateStyle", "timeStyle"].filter((name) => this.#options[name])) {
      const width = this.#fields.find((field) => field.type === name)?.width;
      resolved[name] = width ? ["numeric", "2-digit"][width - 1] : this.#options[name];
    }
    return resolved;
  }
}
