// The app that `runtime.test.js` tests.

let table;

export const Clock = {
  arm(me, at) {
    me.wakeAt = at;
  },
  wake() {},
};

const ROUTES = {
  "/app": () => Date.now(),
  "/app/store": (request, ctx) => ctx.put("values", "upload", request.body),
  "/app/relay": async (request, ctx) =>
    (await ctx.fetch("erp", "/", { method: "POST", body: await request.formData() })).text(),
  "/app/abort": (_request, ctx) => ctx.fetch("erp", "/", { signal: AbortSignal.timeout(50) }),
  "/app/garbage"() {
    table ??= new Uint8Array(100 << 20);
    for (let round = 0; round < 20; round++) {
      const cycle = { bytes: new Uint8Array(1 << 20) };
      cycle.self = cycle;
    }
    return table.length;
  },
};

export default {
  async fetch(request, ctx) {
    try {
      return Response.json(await ROUTES[new URL(request.url).pathname](request, ctx));
    } catch (error) {
      return Response.json(error instanceof RingfortError ? error.code : error.name);
    }
  },
};

export const nightly = (_run, ctx) => ctx.put("values", "nightly", "done");
