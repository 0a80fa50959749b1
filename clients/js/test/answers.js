// Proxies, refusals, and values that cannot be read.

import { Client, Unavailable, UnknownOutcome } from "../dist/index.js";
import { all, collect, fails, same, until, withFetch } from "./support.js";

const bytesOf = (text) => new TextEncoder().encode(text);

async function gzip(bytes) {
  const packed = new Blob([bytes]).stream().pipeThrough(new CompressionStream("gzip"));
  return new Uint8Array(await new Response(packed).arrayBuffer());
}

export const cases = {
  async "answers: conditions, lists and a watch work behind nginx with gzip"({ nginx, token }) {
    const db = new Client({ url: nginx, token, discover: false });
    const value = { note: "long enough for nginx to compress it" };
    await db.put("strong", "nginx", value);
    const { etag } = await db.get("strong", "nginx");
    same(
      (await all(db.scan("strong", { prefix: "nginx" }))).map((entry) => entry.etag),
      [etag],
    );
    const watch = db.watch("strong", { prefix: "nginx", values: true });
    await watch.next();
    await db.put("strong", "nginx", [value], { ifMatch: etag });
    for await (const event of watch) if (event.value?.length) break;
    const weak = (await db.request("GET", "/v1/kv/strong/nginx")).headers.get("ETag");
    same(weak.slice(0, 2), "W/");
    await db.delete("strong", "nginx", { ifMatch: weak });
  },

  async "answers: a request and a watch wait for Retry-After"({ urls, token }) {
    const db = new Client({ url: urls, token, discover: false });
    const lone = new Client({ url: urls[0], token, discover: false });
    const headers = { Date: "Sat, 01 Jan 2000 00:00:00 GMT", "Retry-After": "Sat, 01 Jan 2000 00:00:01 GMT" };
    const routes = [
      { part: "/v1/kv/", times: [], refusal: new Response("", { status: 429, headers: { "Retry-After": "1" } }) },
      { part: "/v1/changes/", times: [], refusal: new Response("", { status: 503, headers }) },
    ];
    const refuseOnce = (url, init, real) => {
      const route = routes.find(({ part }) => url.includes(part));
      return route?.times.push(performance.now()) === 1 ? route.refusal : real(url, init);
    };
    const watch = lone.watch("lww");
    await withFetch(refuseOnce, () => Promise.all([db.put("lww", "later", 1), watch.next()]));
    await watch.return();
    same(
      routes.map(({ times }) => times[1] - times[0] >= 990),
      [true, true],
    );
  },

  async "answers: a long Retry-After gives way to the timeout, the signal and other nodes"({ urls, token }) {
    const db = new Client({ url: urls, token, discover: false });
    let tries = 0;
    const refuse = (status) => (url, init, real) => {
      if (!url.includes("/v1/kv/") || ++tries > 1) return real(url, init);
      return new Response("", { status, headers: { "Retry-After": "95" } });
    };
    const error = await withFetch(refuse(429), () => fails(db.get("lww", "none"), Unavailable));
    same([tries, error.cause.retryAfter], [1, 60_000]);

    tries = 0;
    same(await withFetch(refuse(503), () => db.get("lww", "none")), undefined);

    tries = 0;
    const stop = new AbortController();
    const patient = new Client({ url: urls, token, discover: false, timeout: 600_000 });
    await withFetch(refuse(429), async () => {
      const ended = fails(patient.get("lww", "none", { signal: stop.signal }), Unavailable);
      await until(() => tries);
      stop.abort();
      await ended;
    });
  },

  async "answers: a standby is used, and probed, only once the primary is lost"({ nginx, token }) {
    // The clients of earlier cases may still be probing the nodes, but not nginx.
    const [primary, standby] = ["http://127.0.0.1:9", nginx];
    const db = new Client({ url: primary, token });
    let standbyRequests = 0;
    const namesStandby = (url, init, real) => {
      if (url.startsWith(primary)) return Response.json({ nodes: [{ url: primary }], standby: [standby] });
      if (url.startsWith(standby)) standbyRequests++;
      return real(url, init);
    };
    await withFetch(namesStandby, async () => same([await db.rank(), await db.rank()][1], [primary, standby]));
    same(standbyRequests, 0);

    same(await db.get("lww", "none"), undefined);
    same((await db.rank()).at(-1), primary);
  },

  async "answers: a page of a proxy is no receipt, value, list or stream"({ urls, token }) {
    const db = new Client({ url: urls[0], token, discover: false, timeout: 1 });
    await withFetch(
      () => new Response("<p>Sign in</p>", { headers: { "Content-Type": "text/html" } }),
      async () => {
        await fails(db.put("lww", "portal", 1), UnknownOutcome);
        await fails(db.get("lww", "portal"), Unavailable);
        await fails(all(db.scan("lww")), Unavailable);
        await fails(db.watch("lww", { signal: AbortSignal.timeout(5000) }).next(), Unavailable);
      },
    );
  },

  async "answers: a bad value comes as bytes, and the others follow"({ db, urls, token }) {
    const text = "a text that is long enough to be cut in the middle";
    const packed = await gzip(bytesOf(text));
    const rows = [
      { body: bytesOf("no gzip"), type: "text/plain", coding: "gzip" },
      { body: packed.slice(0, -20), type: "text/plain", coding: "gzip" },
      { body: bytesOf("no gzip ".repeat(9000)), type: "text/plain", coding: "gzip" },
      { body: await gzip(new Uint8Array(33 << 20)), type: "text/plain", coding: "gzip" },
      { body: bytesOf('{"broken":'), type: "application/json" },
      { body: new Uint8Array([255]), type: "text/plain" },
      { body: packed, type: "text/plain", coding: "gzip", value: text },
    ];
    const wanted = rows.map(({ body, value }) => value ?? body);
    const valuesOf = (items) => items.toSorted((a, b) => (a.key < b.key ? -1 : 1)).map(({ value }) => value);
    const stop = new AbortController();
    await db.put("lww", "bad/", "first");
    const topic = collect(db.subscribe("lww", "bad/", { signal: stop.signal }));
    try {
      await until(() => topic.found.length);
      for (const [at, { body, type, coding = "identity" }] of rows.entries()) {
        const headers = { Authorization: `Bearer ${token}`, "Content-Type": type, "Content-Encoding": coding };
        same((await fetch(`${urls[0]}/v1/kv/lww/bad/${at}`, { method: "PUT", headers, body })).status, 200);
        same((await db.get("lww", `bad/${at}`)).value, wanted[at]);
      }
      same(valuesOf(await all(db.scan("lww", { prefix: "bad/" }))), ["first", ...wanted]);
      await until(() => topic.found.length > rows.length);
      same(valuesOf(topic.found), ["first", ...wanted]);
    } finally {
      stop.abort();
    }
  },
};
