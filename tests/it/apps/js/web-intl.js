// Cases for dates, numbers and collation. In a kind that ends in "OrRefused", Ringfort may refuse what Node accepts.

import { below, flag, joined, mostly, pick, some } from "./draw.js";

const LOCALES = ["en-US", "en", "en-GB", "en-CA", "de", "de-de", "es-ES", "fr-FR", "it-IT", "nl-NL", "sv-SE"];
/** Each zone with moments at which its clocks changed. */
const CHANGES = {
  "Europe/Berlin": ["2025-03-30T01:00Z", "2025-10-26T01:00Z", "2040-03-25T01:00Z"],
  "Europe/London": ["2025-03-30T01:00Z", "2025-10-26T01:00Z"],
  "Europe/Dublin": ["2025-03-30T01:00Z", "2025-10-26T01:00Z"],
  "Europe/Moscow": ["2011-03-26T23:00Z", "2014-10-25T22:00Z"],
  "America/New_York": ["2025-03-09T07:00Z", "2025-11-02T06:00Z"],
  "US/Pacific": ["2025-03-09T10:00Z", "2025-11-02T09:00Z"],
  "America/St_Johns": ["2025-03-09T05:30Z", "2025-11-02T04:30Z"],
  "America/Sao_Paulo": ["2018-11-04T03:00Z", "2019-02-17T02:00Z"],
  "America/Santiago": ["2025-04-06T03:00Z", "2025-09-07T04:00Z"],
  "America/Havana": ["2025-03-09T05:00Z", "2025-11-02T05:00Z"],
  "Africa/Cairo": ["2025-04-24T22:00Z", "2025-10-30T21:00Z"],
  "Africa/Casablanca": ["2025-02-23T02:00Z", "2025-04-06T02:00Z"],
  "Africa/Monrovia": ["1972-01-07T00:44:30Z"],
  "Asia/Tehran": ["2022-03-21T20:30Z", "2022-09-21T19:30Z"],
  "Asia/Kathmandu": ["1985-12-31T18:30Z"],
  "Asia/Jerusalem": ["2025-03-28T00:00Z", "2025-10-25T23:00Z"],
  "australia/sydney": ["2025-04-05T16:00Z", "2025-10-04T16:00Z"],
  "Australia/Lord_Howe": ["2025-04-05T15:00Z", "2025-10-04T15:30Z"],
  "Pacific/Chatham": ["2025-04-05T14:00Z", "2025-09-27T14:00Z"],
  "Pacific/Apia": ["2011-12-30T10:00Z"],
};
const NUMBER = ["numeric", "2-digit"];
const NAME = ["narrow", "short", "long"];
const STYLE = ["full", "long", "medium", "short"];
const CYCLE = [{}, {}, { hour12: true }, { hour12: false }, { hourCycle: "h23" }, { hourCycle: "h12" }];
const GARBAGE = [
  "2026",
  "07",
  "1",
  "31",
  "08:05",
  "24:00",
  ":00",
  ".5",
  "-",
  "-",
  "/",
  " ",
  " ",
  ", ",
  "+",
  "T",
  "Z",
  "GMT",
  "EST",
  "Jul",
  "Wed",
  "pm",
  "(a)",
  "0500",
];

/** @type {(options: Record<string, unknown[]>) => object} */
const someOf = (options) =>
  Object.fromEntries(
    Object.entries(options)
      .filter(flag)
      .map(([name, values]) => [name, pick(values)]),
  );
/** @type {(limit: number) => string} */
const twoDigits = (limit) => String(below(limit)).padStart(2, "0");

function dateText() {
  const [year, month, day] = [
    mostly([1950 + below(100)], [100, 9999]),
    String(1 + below(12)).padStart(2, "0"),
    String(1 + below(31)).padStart(2, "0"),
  ];
  const name = pick(["Jan", "february", "Sept", "DEC"]);
  const time = `${twoDigits(25)}:${twoDigits(60)}${pick(["", `:${twoDigits(60)}`, `:${twoDigits(60)}.${below(1e6)}`])}`;
  const offset = pick(["+", "-"]) + twoDigits(15) + pick(["", "00", ":00", "30", ":45"]);
  const zone = pick([
    "",
    "Z",
    offset,
    offset,
    ` ${offset}`,
    " UTC",
    ` GMT${offset}`,
    ` GMT${offset} (Some Time)`,
    " EDT",
    " CET",
    " PM",
    " am PST",
  ]);
  const date = pick([
    `${year}-${month}-${day}`,
    `${year}/${month}/${day}`,
    `${Number(month)}/${day}/${year},`,
    `${day}.${month}.${year}`,
    `Wed, ${day} ${name} ${year}`,
    `${name} ${day}, ${year}`,
    `${day}-${name}-${twoDigits(100)}`,
  ]);
  return pick([
    date,
    `${date} ${time}${zone}`,
    `${date} ${time}${zone}`,
    `${year}-${month}-${day}${pick(["T", " "])}${time}${zone}`,
    `Wed ${name} ${day} ${time} ${year} ${pick(["", "GMT", offset])}`,
  ]);
}

/** @type {import("./draw.js").Kinds} */
export default {
  dateText: {
    draw: () => [dateText()],
    run(text) {
      const date = new (class extends Date {})(text);
      return [
        Date.parse(text),
        date,
        date instanceof Date,
        String(date),
        Date.parse(date.toLocaleString("en-US")),
        new Date(Object(text)),
      ];
    },
  },
  dateGarbageOrRefused: {
    draw: () => [flag() ? joined(GARBAGE) + joined(GARBAGE) : dateText().replace(pick(GARBAGE), joined(GARBAGE))],
    run: (text) => new Date(text).toJSON() ?? "refused",
  },
  zones: {
    draw() {
      const [timeZone, changes] = pick(Object.entries(CHANGES));
      return [pick(LOCALES), { timeZone, ...pick(CYCLE) }, pick(changes), some(3, () => below(2e8) - 1e8)];
    },
    run: (locale, options, change, steps) =>
      [-1, 0, ...steps].map((step) => {
        const date = new Date(Date.parse(change) + step);
        return [
          date.toLocaleString(locale, { ...options, timeZoneName: "longOffset" }),
          date.toLocaleDateString(locale, options),
          date.toLocaleTimeString(locale, options),
        ];
      }),
  },
  dateFormatOrRefused: {
    draw: () => [
      mostly(LOCALES, ["pt-BR", "de-AT", "en_US"]),
      {
        timeZone: mostly(["UTC", ...Object.keys(CHANGES)], ["Mars/Base", "+01:00", "Etc/GMT+5", "Etc/UTC", "GMT"]),
        ...pick(CYCLE),
        ...(below(4)
          ? someOf({
              weekday: NAME,
              year: NUMBER,
              month: [...NUMBER, ...NAME],
              day: NUMBER,
              hour: NUMBER,
              minute: NUMBER,
              second: NUMBER,
            })
          : someOf({ dateStyle: STYLE, timeStyle: STYLE })),
        ...(below(3)
          ? {}
          : someOf({
              timeZoneName: ["short", "long", "shortOffset", "longOffset"],
              era: ["short"],
              fractionalSecondDigits: [1, 3],
            })),
      },
      below(1.75e12),
    ],
    run(locale, options, ms) {
      const format = Intl.DateTimeFormat(locale, options);
      // Node takes the letters of a word in the pattern for further fields.
      const resolved = ["locale", "timeZone", "year", "dateStyle", "hourCycle"].map((name) =>
        Reflect.get(format.resolvedOptions(), name),
      );
      return [format.format(ms), format.formatToParts(ms), resolved];
    },
  },
  numberFormat: {
    draw: () => [
      pick(LOCALES),
      {
        currency: pick(["EUR", "usd", "JPY", "CHF"]),
        ...someOf({
          style: ["percent", "currency"],
          minimumFractionDigits: [0, 1, 4],
          maximumFractionDigits: [0, 2, 20],
          minimumIntegerDigits: [1, 2, 4],
          useGrouping: [true, false, "min2"],
        }),
      },
      mostly(
        [String((below(2e6) - 1e6) / 10 ** below(8))],
        ["-0", "NaN", "-Infinity", "1.005", "1e21", "1e-7", "999.9996"],
      ),
    ],
    run: (locale, options, text) => [
      [Number(text), null, 2n ** 70n].toLocaleString(locale, options),
      new Intl.NumberFormat(locale, options).formatToParts(text),
    ],
  },
  collation: {
    draw: () => [
      pick(["en-US", "de", "sv", "cs", "ru"]),
      someOf({
        sensitivity: ["base", "accent", "case"],
        numeric: [true],
        caseFirst: ["upper"],
        ignorePunctuation: [true],
      }),
      some(8, () => joined(["a", "A", "ä", "z", "ch", "ß", "2", "10", "-", "_", " ", "я"])),
    ],
    run: (locale, options, words) => [
      words.toSorted(new Intl.Collator(locale, options).compare),
      words[0]?.localeCompare(words[1], locale, options),
    ],
  },
};
