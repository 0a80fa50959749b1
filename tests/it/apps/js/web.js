// An app that runs seeded random cases over the Web APIs. `compare.js` runs the same ones in Node.

import { below, flag, joined, mostly, outcome, pick, reseed, some } from "./draw.js";
import binary from "./web-binary.js";
import intl from "./web-intl.js";

/** @typedef {{ name: string, input: unknown, result: unknown }} Case */
/** @typedef {import("./draw.js").Any} Any */

const ROUNDS = 20;
// Node garbles characters beyond ASCII beside an escape that is not UTF-8, so these pieces make no escape.
const TEXT = [
  "a",
  "B",
  "0",
  " ",
  "é",
  "€",
  "😀",
  "\ud83d",
  "\udc00",
  "\0",
  "\n",
  "+",
  "&",
  "=",
  "%z",
  "~!'()*",
  "?",
  "#",
  "/",
];
const QUERY = [
  "a",
  "b",
  "=",
  "=",
  "&",
  "&",
  "+",
  "%20",
  "%2B",
  "%",
  "%zz",
  "%C3%A9",
  "%c3",
  "%FF",
  "%EF%BB%BF",
  "?",
  "'",
];
const SCHEMES = ["http://", "https://", "HTTPS://", "ws://", "ftp://", "http:", " http:\\\\", "//", "/", ""];
const HOSTS = [
  "example.com",
  "EXAMPLE.org",
  "bücher.example",
  "192.0.2.1",
  "0xc0.0.513",
  "[2001:DB8:0::1]",
  "a%41.test",
  "a b",
  "[1",
  "",
];
const PORTS = ["", "", "", ":80", ":443", ":08080", ":", ":65536", ":x"];
const PATH = ["/a", "/b c", "/.x", "/^", "/..", "/.", "/%2e%2E", "/", "\\", "/é", "/%zz", "/{`}", "/;x=1", "/😀", "\t"];
const URL_PARTS = [
  "href",
  "origin",
  "protocol",
  "username",
  "password",
  "host",
  "hostname",
  "port",
  "pathname",
  "search",
  "hash",
];
const NAMES = ["a", "A", "b", "x-a", "Content-Type", "Set-Cookie", "set-cookie", "cookie", "constructor", "1"];
const VALUES = ["a", "b", "", "content-type", " x\t", "\r\ny\n", "a, b", "é\xa0", "\fz", 7, null];
const UTF8 = [[65], [0], [0xc3, 0xa9], [0xe2, 0x82, 0xac], [0xf0, 0x9f, 0x98, 0x80], [0xef, 0xbb, 0xbf, 66]];
const NOT_UTF8 = [[0x80], [0xc0], [0xc3], [0xe0, 0x80], [0xed, 0xa0, 0x80], [0xf0, 0x9f], [0xf4, 0x90], [0xff]];

const bytes = () => some(8, () => mostly(UTF8, NOT_UTF8)).flat();
const tail = () => joined(PATH) + pick(["", `?${joined(QUERY)}`]) + pick(["", `#${joined(TEXT)}`]);
// The `url` crate accepts "mqtt://:@/", so credentials are never empty.
const authority = () => mostly([""], ["u@", "u:p w@", ":p@"]) + pick(HOSTS) + pick(PORTS);
const anyUrl = () =>
  mostly([pick(SCHEMES) + authority() + tail()], [`mqtt://${authority()}/a/../b c`, `mqtt://${authority()}/..`]);
/** @type {(url: string) => string} The `url` crate refuses a relative URL that begins with three slashes. */
const twoSlashesAtMost = (url) => url.replace(/^[/\\\t]{3,}/, "//");
const goodUrl = () => pick(["http://example.com/", "https://example.org:80/"]) + tail();
const header = () => [mostly(NAMES, ["", "a b", "é", "a\n"]), mostly(VALUES, ["a\nb", "\0", "€"])];
const headers = () =>
  mostly([undefined, some(3, header), Object.fromEntries(some(3, header))], [null, "a", [["a"]], ["ab"]]);
const body = () =>
  pick([
    {},
    { value: pick([null, "", 5, '\ufeff{"a":1}']) },
    { value: joined(TEXT) },
    { bytes: bytes() },
    { form: joined(QUERY) },
  ]);
const reader = () => pick(["text", "json", "arrayBuffer", "bytes"]);
const hash = () => mostly(["SHA-1", "SHA-256", "sha-384", { name: "SHA-512" }], ["MD5", {}]);
const paramStep = () => [
  pick(["append", "set", "delete", "get", "getAll", "has", "sort"]),
  pick(["a", "b", joined(TEXT)]),
  pick([undefined, "", joined(TEXT)]),
];

/** @type {Record<string, () => string>} */
const SETTERS = {
  href: () => mostly([goodUrl()], ["nowhere"]),
  protocol: () => pick(["http", "HTTPS:", "wss://x", "mqtt", "1", ""]),
  username: () => joined(TEXT),
  password: () => joined(TEXT),
  host: () => pick(HOSTS) + pick(PORTS),
  hostname: () => pick(HOSTS) + pick(PORTS),
  port: () => pick(["", "0", "80", "443", "81x", "x", "65536"]),
  // The `url` crate doubles a first slash that follows a tab.
  pathname: () => joined([...PATH, "/?", "/#"]).replace(/^\t+/, ""),
  search: () => joined([...QUERY, "#", "é"]),
  hash: () => joined(TEXT),
};

/** @type {(list: number[]) => Uint8Array<ArrayBuffer>} A view into the middle of its buffer. */
const view = (list) => new Uint8Array([1, ...list, 2]).subarray(1, -1);
/** @type {(given: Any) => Any} */
const bodyOf = (given) =>
  given.bytes ? view(given.bytes) : given.form ? new URLSearchParams(given.form) : given.value;
/** @type {(url: Any) => unknown} */
const showUrl = (url) => [...URL_PARTS.map((part) => url[part]), [...url.searchParams]];

/** @type {(target: Any, steps: Any[]) => Promise<unknown>} */
async function useList(target, steps) {
  const results = await Promise.all(steps.map(([method, name, value]) => outcome(() => target[method](name, value))));
  const content = [[...target], [...target.keys()], [...target.values()], target.size, String(target)];
  // Iteration is live, so this skips members.
  target.forEach((/** @type {string} */ _, /** @type {string} */ name) => target.delete(name));
  return [results, content, [...target]];
}

/** @type {(message: Any, read: string) => Promise<unknown>} */
async function useMessage(message, read) {
  const head = ["method", "url", "status", "statusText", "ok", "type", "redirected", "bodyUsed"].map(
    (name) => message[name],
  );
  const change = await outcome(() => message.headers.append("x-late", "1"));
  const first = await outcome(() => message[read]());
  const again = [await outcome(() => message.text()), await outcome(() => message.clone().bodyUsed)];
  return [head, change, [...message.headers], message.body === null, first, message.bodyUsed, again];
}

/** @type {Record<string, (members: Any[]) => unknown>} */
const CLONED = {
  array: (members) => Object.assign([...members, ...members], { 9: -0, extra: 1n }),
  object: (members) =>
    Object.fromEntries(members.map((member, index) => [index ? "constructor" : "__proto__", member])),
  cycle: (members) => Object.assign(members, { self: members }),
  map: (members) => new Map(members.map((member) => [member, members])),
  set: (members) => new Set(members),
  error: () => [new RangeError("a", { cause: 1 }), Object.assign(new Error("b"), { name: "Own", code: 1 })],
  simple: () => [new Date(5), /a/giu, Object(1), Object("s"), NaN, undefined],
  views: () =>
    [new ArrayBuffer(8)].flatMap((buffer) => [new Int16Array(buffer, 2, 2).fill(-2), new DataView(buffer, 1)]),
  refused: (members) => [Symbol(), () => {}, new WeakMap()][members.length],
};

/** @type {(depth: number) => unknown[]} */
const recipe = (depth) => [pick(Object.keys(CLONED)), ...some(depth, () => recipe(depth - 1))];
/** @type {(plan: Any[]) => unknown} */
const build = ([kind, ...members]) => CLONED[kind]?.(members.map(build));

/** @type {(value: Any, seen: unknown[]) => unknown} */
function showGraph(value, seen) {
  if (Object(value) !== value) return [typeof value, String(value), Object.is(value, -0)];
  if (seen.includes(value)) return seen.indexOf(value);
  seen.push(value);
  const members = value instanceof Map || value instanceof Set ? [...value.entries()] : Object.entries(value);
  const hidden = [
    value.valueOf(),
    value.length,
    value.message,
    value.cause,
    value.source,
    value.flags,
    value.buffer,
    value.byteOffset,
  ];
  const defined = hidden.filter((member) => member !== undefined);
  return [
    Object.getPrototypeOf(value).constructor.name,
    [...members.flat(), ...defined].map((member) => showGraph(member, seen)),
  ];
}

/** @type {import("./draw.js").Kinds} */
export const KINDS = {
  ...binary,
  ...intl,
  url: {
    draw: () => [
      twoSlashesAtMost(mostly([anyUrl()], ["mailto:a@example.com?x", "data:,a b", "file:///a/../b", tail()])),
      mostly([undefined, goodUrl()], ["x"]),
    ],
    run: async (input, base) => [
      URL.canParse(input, base),
      URL.parse(input, base),
      await outcome(() => showUrl(new URL(input, base))),
    ],
  },
  urlSetters: {
    draw: () => [
      goodUrl(),
      some(3, () => pick(Object.keys(SETTERS))).map((part) => [part, SETTERS[part]?.()]),
      paramStep(),
    ],
    run(input, changes, [method, name, value]) {
      const url = new URL(input);
      const params = url.searchParams;
      Reflect.get(params, method).call(params, name, value);
      const changed = url.href;
      for (const [part, text] of changes) Reflect.set(url, part, text);
      return [changed, showUrl(url), params === url.searchParams];
    },
  },
  params: {
    draw: () => [
      mostly(
        [joined(QUERY), joined(TEXT), { b: joined(TEXT), a: 1 }, some(4, header)],
        [undefined, 5, [["a"]], ["ab"]],
      ),
      some(5, paramStep),
    ],
    run: (init, steps) => useList(new URLSearchParams(init), steps),
  },
  headers: {
    draw: () => [
      headers(),
      some(8, () => [pick(["append", "append", "set", "delete", "get", "has", "getSetCookie"]), ...header()]),
    ],
    run: (init, steps) => useList(new Headers(new Headers(init)), steps),
  },
  request: {
    draw: () => [
      mostly([goodUrl()], ["/a", "http://u@example.com"]),
      { method: mostly(["POST", "put", "PATCH", "report", undefined], ["head", "trace", "a b"]), headers: headers() },
      body(),
      pick(["clone", undefined, { method: "GET" }, { headers: { b: "1" } }, { body: "new" }]),
      reader(),
    ],
    async run(url, init, given, next, read) {
      const first = new Request(url, { ...init, body: bodyOf(given) });
      const second = next === "clone" ? first.clone() : new Request(first, next);
      return [await useMessage(second, read), await useMessage(first, read)];
    },
  },
  response: {
    draw: () => [
      pick(["new", "new", "json"]),
      body(),
      // One fault at a time: the prelude checks them in another order than Node.
      pick([
        undefined,
        { status: pick([201, "404", 204, 304, 199, 600, 200.5, 65736, null]) },
        { statusText: pick(VALUES), headers: headers() },
      ]),
      flag(),
      below(4) === 0,
      reader(),
    ],
    async run(how, given, init, clones, cancels, read) {
      const first =
        how === "json" ? Response.json(given.bytes ?? given.value, init) : new Response(bodyOf(given), init);
      const second = clones ? first.clone() : new Response(first.body, first);
      if (cancels && !clones) await first.body?.cancel();
      return [await useMessage(second, read), await useMessage(first, read)];
    },
  },
  redirect: {
    draw: () => [mostly([goodUrl()], ["/a", null]), pick([undefined, 301, "307", 200])],
    run: (url, status) => useMessage((url ? Response.redirect(url, status) : Response.error()).clone(), "text"),
  },
  encode: {
    draw: () => [joined(TEXT), below(12)],
    run(text, room) {
      const target = new Uint8Array(room);
      return [[...new TextEncoder().encode(text)], new TextEncoder().encodeInto(text, target), [...target]];
    },
  },
  decode: {
    draw: () => [
      pick([undefined, " UTF8 ", "utf-16", "utf-16be", "latin2", "koi8-r", "replacement", "x"]),
      { fatal: flag(), ignoreBOM: flag() },
      bytes(),
    ],
    run(label, options, list) {
      const decoder = new TextDecoder(label, options);
      return [decoder.encoding, decoder.fatal, decoder.ignoreBOM, decoder.decode(view(list))];
    },
  },
  decodeStream: {
    draw: () => [{ fatal: flag(), ignoreBOM: flag() }, bytes(), 1 + below(4)],
    run(options, list, size) {
      const decoder = new TextDecoder("utf-8", options);
      const texts = [];
      for (let start = 0; start < list.length; start += size)
        texts.push(decoder.decode(view(list.slice(start, start + size)), { stream: true }));
      return [texts, decoder.decode(), decoder.decode(view(list))];
    },
  },
  clone: {
    draw: () => [recipe(2)],
    run(plan) {
      const original = build(plan);
      return showGraph([original, structuredClone(original)], []);
    },
  },
  digest: {
    draw: () => [hash(), bytes()],
    run: (algorithm, list) => crypto.subtle.digest(algorithm, view(list)),
  },
  hmac: {
    draw: () => [
      hash(),
      ...mostly(
        [[bytes(), ["sign", "verify"]]],
        [[], ["sign"], ["verify"], ["encrypt"]].map((usages) => [[1], usages]),
      ),
      bytes(),
      below(2),
    ],
    async run(algorithm, secret, usages, list, cut) {
      const key = await crypto.subtle.importKey("raw", view(secret), { name: "hmac", hash: algorithm }, false, usages);
      const tag = new Uint8Array(await crypto.subtle.sign("HMAC", key, view(list)));
      return [
        key.type,
        key.algorithm,
        key.usages,
        key.extractable,
        [...tag],
        await crypto.subtle.verify("HMAC", key, tag.subarray(cut), view(list)),
      ];
    },
  },
};

/** @type {(seed: number, kind: string | null) => Promise<Case[]>} */
async function cases(seed, kind) {
  // All inputs are drawn before the first `await`, so that calls can overlap.
  reseed(seed);
  const drawn = Object.entries(KINDS)
    .filter(([name]) => name === kind)
    .flatMap(([name, { draw, run }]) => Array.from({ length: ROUNDS }, () => ({ name, run, input: draw() })));
  const results = [];
  for (const { name, run, input } of drawn) results.push({ name, input, result: await outcome(() => run(...input)) });
  return results;
}

export default {
  /** @type {(request: Request) => Promise<Response>} */
  async fetch(request) {
    const url = new URL(request.url);
    if (url.pathname !== "/app/web") return new Response(null, { status: 404 });
    return Response.json(await cases(Number(url.searchParams.get("seed")), url.searchParams.get("kind")));
  },
};
