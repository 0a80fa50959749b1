// Documents, queries and maps.

import { Client, Refused, Unavailable, UnknownOutcome } from "../dist/index.js";
import { all, fails, same, until, withFetch } from "./support.js";

export const cases = {
  async "calls: documents are put, read and awaited behind nginx"({ nginx, token }) {
    const db = new Client({ url: nginx, token, discover: false });
    const tariff = (cents) => ({ cents, note: "long enough for nginx to compress it" });
    same(await db.document("tariff"), undefined);
    const first = db.waitForDocument("tariff", undefined);
    const version = await db.putDocument("tariff", tariff(31));
    same([(await first).version, (await first).value], [version, tariff(31)]);

    const second = db.waitForDocument("tariff", version);
    const newer = await db.putDocument("tariff", tariff(32), { ifMatch: version });
    same((await second).value, tariff(32));
    same((await fails(db.putDocument("tariff", tariff(33), { ifMatch: version }), Refused)).status, 412);
    const removal = db.waitForDocument("tariff", newer);
    await db.request("DELETE", "/v1/documents/tariff");
    same(await removal, undefined);

    const since = new Date("2099-01-01T00:00:00Z");
    const staged = await db.putDocument("tariff", tariff(34), { since });
    same(await db.document("tariff", { at: since }), { version: staged, value: tariff(34), since, isFinal: false });
  },

  async "calls: a wait for a document stays below a proxy's minute, pauses when told, and ends at an abort"({
    urls,
    token,
  }) {
    const db = new Client({ url: urls[0], token, discover: false });
    const version = await db.putDocument("hours", "8-18");
    const stop = new AbortController();
    const polls = [];
    const sendAway = (url, init, real) => {
      if (!url.includes("wait=") || polls.push({ url, at: performance.now() }) > 1) return real(url, init);
      return new Response(null, { status: 304, headers: { "Retry-After": "1" } });
    };
    await withFetch(sendAway, async () => {
      const ended = fails(db.waitForDocument("hours", version, { signal: stop.signal }), Unavailable);
      await until(() => polls.length === 2);
      stop.abort();
      await ended;
    });
    same([polls[0].url.split("?")[1], polls[1].at - polls[0].at >= 990], ["wait=50000ms", true]);
  },

  async "calls: a query finds each match once"({ db }) {
    const found = async (query) => (await all(db.find("many", "n", query))).map(({ value }) => value.n);
    same(await found({ equals: 0 }), [0]);
    same(await found({ equals: 7n }), [7]);
    same(await found({ from: 8, before: 11, reverse: true }), [10, 9, 8]);
    for (const query of [7, { equals: undefined }, { equals: null }, { equals: [7] }, { from: NaN }])
      await fails(found(query), TypeError);
    same(await found(), [...Array(1100).keys()]);
  },

  async "calls: a patch in doubt is repeated only for strong fields"({ db, urls, token, lossy }) {
    const client = () => new Client({ url: [lossy, urls[1]], token, discover: false });
    await db.patch("map", "ann", { tags: { put: ["vip"] } });
    await fails(client().patch("map", "bob", { visits: { add: 1 } }), UnknownOutcome);
    await client().patch("map", "ann", { balance: { add: 5 } }, { strong: true });
    same((await fails(db.patch("map", "ann", { balance: { add: -6, least: 0 } }), Refused)).code, "too_low");
    await fails(db.patch("map", "ann", { tags: { put: new Set(["new"]) } }), TypeError);
    same((await db.get("map", "ann")).value, { balance: 5, tags: ["vip"] });
  },
};
