// The app of the tests. The path of a request names what it does.

const kept = [];

// A route that fails stays on the line of its name, because the tests check the line number in its report.
// prettier-ignore
const routes = {
  version: (request, ctx) => ctx.version,
  async echo(request, { device }) {
    const seen = { device, url: request.url, headers: Object.fromEntries(request.headers), body: [...(await request.bytes())] };
    const headers = { "set-cookie": "a=2", "content-length": "1", "content-security-policy": "", "x-own": "1" };
    return Response.json(seen, { headers });
  },
  async ctx(request, ctx) {
    const [method, ...values] = await request.json();
    const result = await ctx[method](...values)?.catch((error) => ({ code: error.code }));
    return result instanceof Response ? { status: result.status, text: await result.text() } : result;
  },
  many: async (request, ctx) => (await Promise.all(Array.from({ length: 300 }, (_, at) => ctx.get("readings", `${at}`)))).length,
  async slow(request, ctx) {
    await new Promise((resolve) => setTimeout(resolve, 20));
    return ctx.get("readings", "release");
  },
  async hold(request, ctx) {
    console.log("held");
    while (!(await routes.slow(request, ctx)));
  },
  async fill(request, ctx) {
    for (;;) await ctx.put("readings", "large", new Uint8Array(500_000));
  },
  async throw(request) {
    const text = await request.text();
    console.log("a device sent", text, { text });
    ({ [text]() { throw new Error(text); } })[text]();
  },
  async named(request) {
    const text = await request.text();
    throw Object.assign(new Error("the own words"), { name: text, stack: `    at ${text} (app.js:1:1)\n${text}` });
  },
  parse: (request) => request.json(),
  property: async (request) => kept[9][await request.text()],
  bucket: async (request, ctx) => ctx.get(await request.text(), "key"),
  unawaited(request) { void request.text().then((text) => Promise.reject(text)); },
  loop() { for (let turn = 0; ; turn++) Math.abs(turn); },
  async promises() { for (;;) await Promise.resolve(); },
  regex: () => /^(a+)+$/.test(`${"a".repeat(50)}!`),
  hog() { for (;;) kept.push(new Uint8Array(100_000)); },
  search: () => "a".repeat(2_000_000).indexOf(`${"a".repeat(1_000_000)}b`),
  recursion: () => routes.recursion() + 1,
  never: () => new Promise(() => undefined),
  async loopLater(request, ctx) { await ctx.get("readings", "a"); routes.loop(); },
  locked: () => (routes.lock = Promise.resolve(routes.lock).then(() => new Promise((resolve) => setTimeout(resolve, 700)))),
  async stubborn(request, ctx) { for (;;) await routes.slow(request, ctx).catch(() => undefined); },
  late(request, ctx) { setTimeout(() => ctx.put("readings", "late", 1)); },
  careless: (request, ctx) => ctx.put("readings", "late", 1, { ifMatch: undefined }),
  async publish(request, ctx) {
    for (let turn = 0; turn < 40; turn++) {
      if ((await ctx.request("PUT", "/v1/documents/tariff", "x".repeat(60_000), { "if-match": '"0"' })).status === 429) return "limited";
    }
  },
  modules: () => Promise.all(["node:fs", "qjs:os", "os", "/etc/hostname"].map((name) => import(name).then(() => true, () => false))),
};

export default {
  async fetch(request, ctx) {
    const result = await routes[new URL(request.url).pathname.slice("/app/".length)](request, ctx);
    return result instanceof Response ? result : Response.json(result ?? null);
  },
};
