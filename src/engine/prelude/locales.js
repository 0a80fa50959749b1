// Chooses a locale, and loads its tables at their first use.

import { LOCALES } from "./locale-tables.js";
import { native } from "./native.js";

/** @type {Map<string, unknown>} */
const loaded = new Map();

/** @type {(name: string) => unknown} A line of `../locales.ndjson`. */
export function tableOf(name) {
  if (!loaded.has(name)) loaded.set(name, JSON.parse(native.localeTable(name) ?? "")[1]);
  return loaded.get(name);
}

/** @type {(locales: unknown) => string[]} */
export function canonicalLocales(locales = []) {
  return Array.from(typeof locales === "string" ? [locales] : /** @type {unknown[]} */ (locales), (given) => {
    const tag = native.canonicalLocale(`${given}`);
    if (tag === undefined) throw new RangeError("the locale is not a valid language tag");
    return tag;
  });
}

/** @type {(locales: unknown) => string} For what needs no table, such as collation. */
export function firstLocale(locales) {
  const [tag = "default"] = locales === "default" ? [] : canonicalLocales(locales);
  return tag === "default" ? "en-US" : tag;
}

/** @type {(tag: string) => string | undefined} */
function tableNameOf(tag) {
  // All tables have this calendar and these digits. Luxon asks for them by name.
  const plain = tag.replace(/-u(-ca-gregory)?(-nu-latn)?$/, "");
  return LOCALES.find((known) => known === plain || known.startsWith(`${plain}-`));
}

/** @type {(locales: unknown) => string} The first locale that has a table, or else the first, for the error to name. */
export function bestLocale(locales) {
  const listed = Array.isArray(locales) ? canonicalLocales(locales) : [];
  return listed.find(tableNameOf) ?? firstLocale(locales);
}

/** @type {(locales: unknown) => string[]} */
export const supportedLocalesOf = (locales) => [...new Set(canonicalLocales(locales))].filter(tableNameOf);

/** @type {(tag: string) => import("./locale-tables.js").Locale} */
export function localeOf(tag) {
  const name = tableNameOf(tag);
  if (!name) throw new RangeError(`Ringfort lacks the locale ${tag}; it has ${LOCALES.join(", ")}`);
  return /** @type {import("./locale-tables.js").Locale} */ (tableOf(name));
}

/** @type {(options: Record<string, unknown>, name: string, least: number, most: number) => number | undefined} */
export function countOption(options, name, least, most) {
  if (options[name] === undefined) return undefined;

  const count = Number(options[name]);
  if (!(count >= least && count <= most)) throw new RangeError(`${name} must be from ${least} to ${most}`);
  return Math.floor(count);
}
