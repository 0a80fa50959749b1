// Runs in `ringfort app test`, against `runtime.js`.

const post = async (t, path, body, headers) => (await t.fetch(path, { method: "POST", body, headers })).json();

export default {
  async bodies(t) {
    await post(
      t,
      "/app/store",
      (async function* () {
        yield new Uint8Array([255]);
        yield "a";
      })(),
    );
    t.equal((await t.ctx.get("values", "upload")).value, new Uint8Array([255, 97]));
    await t.ctx.put("values", "xml", new Blob(["<a/>"], { type: "text/xml" }));
    t.equal((await t.ctx.get("values", "xml")).value, "<a/>");

    const form = new URLSearchParams({ a: "ü" });
    t.server(
      "erp",
      async (request) => (await request.formData()).get("a") + request.headers.get("user-agent").split("/")[0],
    );
    t.equal(await post(t, "/app/relay", form), "üringfort");
    t.server(
      "erp",
      () => new Response("a secret", { status: 503, headers: { "x-squid-error": "ERR_CONNECT_FAIL 111" } }),
    );
    t.equal(await post(t, "/app/relay", form), "server_unavailable");
    t.server("erp", () => new Promise(() => {}));
    t.equal(await post(t, "/app/abort"), "TimeoutError");
  },

  async "clock and memory"(t) {
    const before = Date.now();
    await t.advance("400d");
    t.equal(
      [await post(t, "/app"), Date.now()].map((now) => Math.round((now - before) / 86_400_000)),
      [400, 400],
    );

    for (let round = 0; round < 5; round++) t.equal(await post(t, "/app/garbage"), 100 << 20);
  },

  async "a jump of a day runs a nightly task"(t) {
    await t.advance("1d");
    await t.until(() => t.ctx.get("values", "nightly"));
  },

  "rare values"(t) {
    t.equal(
      new Date("9999-12-31T23:59:59Z").toLocaleString("de", { timeZone: "Australia/Sydney" }),
      "1.1.10000, 10:59:59",
    );
    t.equal(new Date(0).toLocaleTimeString("de", Object.create({ timeZone: "Asia/Tokyo" })), "09:00:00");
    t.equal(new Set([1, 2]), new Set([2, 1]));
    t.ok(Math.abs(performance.timeOrigin + performance.now() - Date.now()) < 60_000);
    t.equal(Date.parse("2026-08:05"), NaN);
    t.equal(NaN.toLocaleString("en", { style: "currency", currency: "CHF" }), "CHFNaN");

    const [controller, order] = [new AbortController(), []];
    AbortSignal.any([controller.signal]).addEventListener("abort", () => order.push("dependent"));
    controller.signal.addEventListener("abort", (event) => order.push(event.isTrusted));
    controller.abort();
    t.equal(order, [true, "dependent"]);
  },

  "a list of locales falls back, and a tag may name the default calendar and digits"(t) {
    t.equal(new Date(0).toLocaleDateString(["de-AT", "de", "en"]), "1.1.1970");
    t.equal((1234.5).toLocaleString(["pt-BR", "de"]), "1.234,5");
    for (const tag of ["fr-u-ca-gregory", "fr-FR-u-nu-latn", "fr-u-ca-gregory-nu-latn"])
      t.equal(new Date(0).toLocaleDateString(tag, { month: "long" }), "janvier");
  },

  "a zone's name may follow an offset that agrees with it"(t) {
    t.equal(Date.parse("2027-01-05 10:00:00 +0000 UTC"), Date.UTC(2027, 0, 5, 10));
    t.equal(Date.parse("2027-01-05 10:00:00.123456789 -0500 EST"), Date.UTC(2027, 0, 5, 15, 0, 0, 123));
    t.equal(Date.parse("2027-01-05 10:00:00 +0800 CST"), NaN);
  },

  async refusals(t) {
    t.equal([typeof Intl.Segmenter, new URL("http://a/^").pathname], ["undefined", "/%5E"]);
    const endless = { getReader: () => ({ read: async () => ({ value: new Uint8Array(1 << 20) }) }) };

    for (const [run, cause] of [
      [() => /(y)/.test("y") && RegExp.$1, "RegExp.$1"],
      [() => new Intl.Segmenter(), "Intl.Segmenter"],
      [() => Intl.RelativeTimeFormat && new Intl.RelativeTimeFormat("de"), "Intl.RelativeTimeFormat"],
      [() => "getWeekInfo" in Intl.Locale.prototype && new Intl.Locale("de"), "Intl.Locale"],
      [() => new Date().toLocaleDateString("en", { dateStyle: "short", timeStyle: "short" }), "no timeStyle"],
      [() => new Date().toLocaleString("pt-BR"), "locale pt-BR"],
      [() => new Date().toLocaleString(["pt-BR", "pt"]), "locale pt-BR"],
      [() => new Date().toLocaleString("fr-u-ca-buddhist"), "locale fr-u-ca-buddhist"],
      [() => (1).toLocaleString("en", { notation: "compact" }), "notation: compact"],
      [() => crypto.subtle.generateKey({ name: "AES-CBC", length: 128 }, true, ["encrypt"]), "lacks AES-CBC"],
      [() => new Response(endless).text(), "16 MiB"],
      [() => t.ctx.waitUntil(), "ctx.enqueue"],
      [() => t.ctx.put("values", "k", { sums: new Map() }), "a Map"],
      [() => t.ctx.call("Clock", undefined, "arm"), "an id"],
      [() => t.ctx.call("Clock", "a", "arm", Date.now() / 1000), "looks like seconds"],
    ]) {
      const message = await Promise.try(run).then(() => "no error", String);
      t.ok(message.includes(cause), `${cause}: ${message}`);
    }
  },
};
