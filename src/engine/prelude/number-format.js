// `Intl.NumberFormat`, for decimals, percentages and common currencies.

import { bestLocale, countOption, localeOf, supportedLocalesOf } from "./locales.js";
import { refuseOptions } from "./missing.js";

/** @typedef {{ type: string, value: string }} Part */

const DEFAULTS = {
  numberingSystem: "latn",
  notation: "standard",
  signDisplay: "auto",
  currencyDisplay: "symbol",
  currencySign: "standard",
  roundingMode: "halfExpand",
  roundingIncrement: 1,
  roundingPriority: "auto",
  trailingZeroDisplay: "auto",
  minimumSignificantDigits: undefined,
  maximumSignificantDigits: undefined,
};
const DECIMAL = /^\s*[+-]?(?=\.?\d)(\d*)(?:\.(\d*))?(?:e([+-]?\d{1,3}))?\s*$/i;

/** @type {(text: string, power: number) => string} The digits of |text| × 10^power, rounded in decimal: 1.005 is a tie. */
function scaled(text, power) {
  const [, whole = "", fraction = "", exponent = "0"] = DECIMAL.exec(text) ?? [];
  const shift = power + Number(exponent) - fraction.length;
  const unit = 10n ** BigInt(Math.abs(shift));
  const digits = BigInt(whole + fraction);
  return `${shift >= 0 ? digits * unit : (digits + unit / 2n) / unit}`;
}

export class NumberFormat {
  static supportedLocalesOf = supportedLocalesOf;

  #symbols;
  #patterns;
  #isPercent;
  #isEnglish;
  #integerMin;
  #fractionMin;
  #fractionMax;
  #groupsFrom;

  /**
   * @param {unknown} [locales]
   * @param {import("./locale-tables.js").Options} options
   */
  constructor(locales, options = {}) {
    refuseOptions(options, DEFAULTS);
    const tag = bestLocale(locales);
    const { digits, numbers } = localeOf(tag);
    const { style = "decimal", currency, useGrouping = "auto" } = options;
    if (style === "currency" && currency === undefined) throw new TypeError("the style currency needs a currency");

    const name = style === "currency" ? `${currency}`.toUpperCase() : `${style}`;
    const patterns = Object.hasOwn(numbers, name) && numbers[name];
    if (!patterns)
      throw new RangeError(`Ringfort lacks the number format ${name}; it has ${Object.keys(numbers).join(", ")}`);
    this.#patterns = patterns;
    this.#symbols = digits;
    this.#isPercent = style === "percent";
    this.#isEnglish = tag.startsWith("en");
    this.#groupsFrom = useGrouping
      ? ({ true: 4, always: 4, min2: 5 }[`${useGrouping}`] ?? digits.groupsFrom)
      : Infinity;

    const most = countOption(options, "maximumFractionDigits", 0, 20);
    this.#integerMin = countOption(options, "minimumIntegerDigits", 1, 21) ?? 1;
    this.#fractionMin =
      countOption(options, "minimumFractionDigits", 0, most ?? 20) ??
      Math.min(style === "currency" ? patterns[0] : 0, most ?? 20);
    this.#fractionMax = most ?? Math.max(patterns[0], this.#fractionMin);
  }

  /** @returns {(value: unknown) => string} */
  get format() {
    return (value) =>
      this.formatToParts(value)
        .map((part) => part.value)
        .join("");
  }

  /** @type {(value: unknown) => Part[]} */
  formatToParts(value) {
    const number = Number(value);
    if (typeof value === "string" && /^\s*0[box][\da-f]+\s*$/i.test(value) && !Number.isNaN(number))
      value = BigInt(value);
    const isExact = typeof value === "bigint" || (typeof value === "string" && DECIMAL.test(value));
    const special = Number.isNaN(number) ? { type: "nan", value: "NaN" } : { type: "infinity", value: "∞" };
    const digits = isExact || Number.isFinite(number) ? this.#digitsOf(`${isExact ? value : number}`) : [special];

    let pattern = this.#patterns[number < 0 || Object.is(number, -0) ? 2 : 1];
    // In English, a space separates a currency's code only from a digit.
    if (this.#isEnglish && digits[0] === special) pattern = pattern.filter(([type]) => type !== "literal");
    return pattern.flatMap(([type, text]) => (type === "integer" ? digits : [{ type, value: text }]));
  }

  /** @type {(text: string) => Part[]} */
  #digitsOf(text) {
    const all = scaled(text, this.#fractionMax + (this.#isPercent ? 2 : 0)).padStart(
      this.#fractionMax + this.#integerMin,
      "0",
    );
    const whole = all.slice(0, all.length - this.#fractionMax);
    const fraction = all.slice(whole.length).replace(/0+$/, "").padEnd(this.#fractionMin, "0");

    const groups = whole.length >= this.#groupsFrom ? whole.split(/(?=(?:\d{3})+$)/) : [whole];
    const parts = groups
      .flatMap((value) => [
        { type: "group", value: this.#symbols.group },
        { type: "integer", value },
      ])
      .slice(1);
    if (fraction) parts.push({ type: "decimal", value: this.#symbols.decimal }, { type: "fraction", value: fraction });
    return parts;
  }
}
