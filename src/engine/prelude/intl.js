// `Intl`, and the methods of the language that take a locale. QuickJS's own ignore their arguments.

import { DATE_OPTIONS, DateTimeFormat, TIME_OPTIONS, flatten, withDefaults } from "./date-format.js";
import { firstLocale } from "./locales.js";
import { missingMember, refuseOptions } from "./missing.js";
import { native } from "./native.js";
import { NumberFormat } from "./number-format.js";

/** @typedef {import("./locale-tables.js").Options} Options */

const CACHED_MAX = 64;
/** @type {Map<string, unknown>} */
const cache = new Map();

class Collator {
  #compare;

  /**
   * @param {unknown} [locales]
   * @param {Options} options
   */
  constructor(locales, options = {}) {
    refuseOptions(options, { usage: "sort", collation: undefined });
    const { sensitivity = "variant", caseFirst, numeric, ignorePunctuation } = options;
    const isNumeric = numeric === undefined ? undefined : Boolean(numeric);

    const compare = native.collator(
      firstLocale(locales),
      `${sensitivity}`,
      `${caseFirst ?? ""}`,
      isNumeric,
      Boolean(ignorePunctuation),
    );
    if (!compare) throw new RangeError("the sensitivity or caseFirst of a collator is not valid");
    this.#compare = compare;
  }

  get compare() {
    return this.#compare;
  }
}

/** @type {<T>(Class: new (locales: unknown, options?: Options) => T, locales: unknown, options?: Options) => T} For calls in a loop. */
function cached(Class, locales, options) {
  const key =
    locales === undefined && options === undefined
      ? Class.name
      : JSON.stringify([Class.name, locales, flatten(options)]);
  if (!cache.has(key)) {
    if (cache.size === CACHED_MAX) cache.clear();
    cache.set(key, new Class(locales, options));
  }
  return /** @type {InstanceType<typeof Class>} */ (cache.get(key));
}

/** @type {<T>(prototype: T, name: string, value: (this: T, ...values: never[]) => unknown) => void} */
function define(prototype, name, value) {
  Object.defineProperty(prototype, name, { value, writable: true, configurable: true });
}

/** @type {(target: object, path: string, names: string[]) => void} */
function lack(target, path, names) {
  for (const name of names) Object.defineProperty(target, name, missingMember(`Ringfort lacks ${path}.${name}`));
}

export const Intl = { [Symbol.toStringTag]: "Intl" };
for (const Class of [Collator, DateTimeFormat, NumberFormat]) {
  // These three also work without `new`.
  Reflect.set(
    Intl,
    Class.name,
    new Proxy(Class, { apply: (_class, _this, values) => Reflect.construct(Class, values) }),
  );
  Object.defineProperty(Class.prototype, Symbol.toStringTag, { value: `Intl.${Class.name}`, configurable: true });
}
lack(Intl, "Intl", [
  "DisplayNames",
  "ListFormat",
  "PluralRules",
  "Segmenter",
  "getCanonicalLocales",
  "supportedValuesOf",
]);
lack(Collator, "Intl.Collator", ["supportedLocalesOf"]);
lack(Collator.prototype, "Intl.Collator", ["resolvedOptions"]);
lack(DateTimeFormat.prototype, "Intl.DateTimeFormat", ["formatRange", "formatRangeToParts"]);
lack(NumberFormat.prototype, "Intl.NumberFormat", ["formatRange", "formatRangeToParts", "resolvedOptions"]);

// A feature test must find these two. Without them, Luxon silently gives English text and weeks that begin on Monday.
function RelativeTimeFormat() {
  throw new TypeError("Ringfort lacks Intl.RelativeTimeFormat");
}
function Locale() {
  throw new TypeError("Ringfort lacks Intl.Locale");
}
lack(Locale.prototype, "Intl.Locale", ["getWeekInfo"]);
Object.assign(Intl, {
  Locale,
  RelativeTimeFormat: Object.assign(RelativeTimeFormat, { supportedLocalesOf: () => [] }),
});

const { getTime } = Date.prototype;
const DATE_METHODS = {
  toLocaleString: [DATE_OPTIONS, TIME_OPTIONS],
  toLocaleDateString: [DATE_OPTIONS],
  toLocaleTimeString: [TIME_OPTIONS],
};
for (const [name, defaults] of Object.entries(DATE_METHODS)) {
  const needed = defaults.flat();
  define(Date.prototype, name, function (locales, /** @type {Options} */ options = {}) {
    const ms = getTime.call(this);
    if (Number.isNaN(ms)) return "Invalid Date";

    const foreign = ["dateStyle", "timeStyle"].find((style) => options[style] !== undefined && !needed.includes(style));
    if (foreign) throw new TypeError(`${name} takes no ${foreign}`);
    return cached(DateTimeFormat, locales, withDefaults(options, needed, defaults)).format(ms);
  });
}

for (const { prototype } of [Number, BigInt]) {
  define(prototype, "toLocaleString", function (locales, options) {
    return cached(NumberFormat, locales, options).format(this.valueOf());
  });
}

for (const prototype of [Array.prototype, Object.getPrototypeOf(Uint8Array.prototype)]) {
  define(prototype, "toLocaleString", function (locales, options) {
    return Array.from(this, (item) => item?.toLocaleString(locales, options)).join();
  });
}

define(String.prototype, "localeCompare", function (other, locales, options) {
  return cached(Collator, locales, options).compare(this, other);
});

for (const side of /** @type {const} */ (["LowerCase", "UpperCase"])) {
  define(String.prototype, `toLocale${side}`, function (locales) {
    if (/^(az|el|lt|tr)\b/.test(firstLocale(locales)))
      throw new RangeError("Ringfort lacks the rules for letter case of az, el, lt and tr");
    return `${this}`[`to${side}`]();
  });
}
