// Prints the Unicode CLDR data of Node's `Intl` as the tables of `locale-tables.js`. It is no part of the prelude.
//
//   node make-locales.js $(awk '$1 == "Z" { print $2 } $1 == "L" { print $3 }' /usr/share/zoneinfo/tzdata.zi) > ../locales.ndjson

import { DATES, FIELDS, LOCALES, STYLES, TIMES } from "./locale-tables.js";

/** @typedef {import("./locale-tables.js").Options} Options */
/** @typedef {import("./locale-tables.js").Locale} Locale */
/** @typedef {import("./locale-tables.js").ZoneNames} ZoneNames */

/** @type {{ argv: string[], versions: Record<string, string>, stdout: { write(text: string): void } }} */
const process = Reflect.get(globalThis, "process");

const CURRENCIES = ["AUD", "CAD", "CHF", "CNY", "CZK", "DKK", "EUR", "GBP", "INR", "JPY", "NOK", "PLN", "SEK", "USD"];
/** Each number has one digit, so padding shows. */
const SAMPLE = Date.UTC(2006, 0, 2, 3, 4, 5);
/** @type {Record<string, number[]>} */
const NAMED = {
  era: [Date.UTC(-5), SAMPLE],
  month: Array.from({ length: 12 }, (_, month) => Date.UTC(2006, month)),
  weekday: Array.from({ length: 7 }, (_, day) => Date.UTC(2006, 0, 1 + day)),
  dayPeriod: [SAMPLE, SAMPLE + 12 * 3_600_000],
};
/** Every other month from 2030 back to 1970. */
const HISTORY = Array.from({ length: 361 }, (_, back) => Date.UTC(2030, -2 * back, 15));

/** @type {(axes: import("./locale-tables.js").Axes) => Options[]} In the order of `indexOf`. */
const combinations = (axes) =>
  Object.entries(axes).reduce(
    (all, [name, values]) => all.flatMap((some) => values.map((value) => ({ ...some, [name]: value }))),
    [{}],
  );

/** @type {<T>(list: T[], item: T) => number} */
function intern(list, item) {
  const index = list.findIndex((known) => String(known) === String(item));
  return index < 0 ? list.push(item) - 1 : index;
}

/** @type {(locale: string, options: Options, type: string, times: number[]) => string[]} */
function partAt(locale, options, type, times) {
  const format = new Intl.DateTimeFormat(locale, { timeZone: "UTC", ...options });
  return times.map((time) => format.formatToParts(time).find((part) => part.type === type)?.value ?? "");
}

/** @type {(locale: string, options: Options, names: string[][]) => string} */
function patternOf(locale, options, names) {
  const parts = new Intl.DateTimeFormat(locale, { timeZone: "UTC", ...options }).formatToParts(SAMPLE);
  return parts
    .map(({ type, value }) => {
      const letter = Object.keys(FIELDS).find((known) => FIELDS[known] === type);
      if (type === "literal") return value;
      if (type === "timeZoneName") return "{z}";
      if (/^\d+$/.test(value)) return `{${letter}${value.length === 2 ? 2 : 1}}`;
      return `{${letter}#${intern(names, partAt(locale, options, type, NAMED[type] ?? []))}}`;
    })
    .join("");
}

/** @type {(locale: string) => Pick<Locale, "patterns" | "names" | "dates" | "joins" | "times" | "styles">} */
function patternsOf(locale) {
  /** @type {Locale["patterns"]} */
  const patterns = [null];
  /** @type {Locale["names"]} */
  const names = [];
  /** @type {(options: Options) => string} */
  const pattern = (options) => patternOf(locale, options, names);
  /** @type {(axes: import("./locale-tables.js").Axes, make: (options: Options) => string | null) => number[]} */
  const table = (axes, make) => combinations(axes).map((options) => intern(patterns, make(options)));

  const clock = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
  const dates = table(DATES, (date) => (date.era && !date.year ? null : pattern(date)));
  const joins = table(DATES, (date) => {
    const join = pattern({ ...date, ...clock })
      .replace(pattern(date), "{date}")
      .replace(pattern(clock), "{time}");
    return join.includes("{date}") && join.includes("{time}") ? join : null;
  });
  const times = table(TIMES, (time) => {
    if (time.hour && time.second && !time.minute) return null;
    return time.weekday || time.hour || time.minute || time.second ? pattern(time) : "{z}";
  });
  return { dates, joins, times, styles: table(STYLES, pattern), patterns, names };
}

/** @type {Map<string, number[]>} In seconds, at each time of `HISTORY`. */
const offsets = new Map();
/** @type {Record<string, string>} */
const aliases = {};
for (const name of process.argv.slice(2).filter((name) => name !== "Factory")) {
  const { timeZone } = new Intl.DateTimeFormat("en", { timeZone: name }).resolvedOptions();
  if (timeZone !== name) aliases[name] = timeZone;

  offsets.set(
    timeZone,
    partAt("en", { timeZone, timeZoneName: "longOffset" }, "timeZoneName", HISTORY).map((text) => {
      const [hours = 0, minutes = 0, seconds = 0] = text.slice("GMT+".length).split(":").map(Number);
      return (text.includes("-") ? -1 : 1) * (hours * 3600 + minutes * 60 + seconds);
    }),
  );
}

/** @type {(locale: string, timeZoneName: string, zones: Iterable<string>) => ZoneNames[]} */
function zoneNamesOf(locale, timeZoneName, zones) {
  /** @type {Map<string, ZoneNames>} */
  const groups = new Map();
  for (const timeZone of zones) {
    const names = partAt(locale, { timeZone, timeZoneName }, "timeZoneName", HISTORY);
    if (timeZoneName === "short" && names.every((name) => /\d/.test(name))) continue;

    /** @type {ZoneNames["byOffset"]} */
    const byOffset = {};
    const renamed = names.findIndex((name, at) => (byOffset[String(offsets.get(timeZone)?.[at])] ??= name) !== name);
    const since = renamed < 0 ? 1970 : new Date(HISTORY[renamed] ?? 0).getUTCFullYear() + 1;

    const key = JSON.stringify([since, byOffset]);
    groups.set(key, { zones: [...(groups.get(key)?.zones ?? []), timeZone], since, byOffset });
  }
  return [...groups.values()];
}

/** @type {(locale: string) => Pick<Locale, "offsets" | "zoneNames">} */
function zonesOf(locale) {
  /** @type {(timeZone: string, timeZoneName: string) => string} */
  const text = (timeZone, timeZoneName) => partAt(locale, { timeZone, timeZoneName }, "timeZoneName", [SAMPLE]).join();
  const east = text("Etc/GMT-1", "shortOffset").slice(0, -1);
  const west = text("Etc/GMT+1", "shortOffset").slice(0, -1);

  // Long names would double the size of each locale.
  const long = zoneNamesOf(locale, "long", locale === "en-US" ? offsets.keys() : ["UTC"]);
  return {
    offsets: { east, west, shortOffset: text("UTC", "shortOffset"), longOffset: text("UTC", "longOffset") },
    zoneNames: { short: zoneNamesOf(locale, "short", offsets.keys()), long },
  };
}

/** @type {(locale: string) => Pick<Locale, "digits" | "numbers">} */
function numbersOf(locale) {
  /** @type {(value: number, options?: Options) => import("./locale-tables.js").NumberPattern} */
  const parts = (value, options) =>
    new Intl.NumberFormat(locale, options).formatToParts(value).map((part) => [part.type, part.value]);
  const { decimal = "", group = "" } = Object.fromEntries(parts(1234567.5));

  /** @type {Locale["numbers"]} */
  const numbers = {};
  for (const name of ["decimal", "percent", ...CURRENCIES]) {
    /** @type {Options} */
    const options = CURRENCIES.includes(name) ? { style: "currency", currency: name } : { style: name };
    const whole = { ...options, maximumFractionDigits: 0 };
    numbers[name] = [
      new Intl.NumberFormat(locale, options).resolvedOptions().maximumFractionDigits ?? 0,
      parts(1, whole),
      parts(-1, whole),
    ];
  }
  return { digits: { decimal, group, groupsFrom: parts(1000).length > 1 ? 4 : 5 }, numbers };
}

/** @type {(name: string, value: unknown) => void} */
const print = (name, value) => process.stdout.write(`${JSON.stringify([name, value])}\n`);

print("source", `Unicode CLDR ${process.versions.cldr}, Copyright Unicode, Inc., under the Unicode License v3`);
print("aliases", aliases);
for (const locale of LOCALES) {
  const { hourCycle } = new Intl.DateTimeFormat(locale, { hour: "numeric" }).resolvedOptions();
  print(locale, { hourCycle, ...patternsOf(locale), ...zonesOf(locale), ...numbersOf(locale) });
}
