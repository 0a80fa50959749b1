// Reads, writes and failover. The last case kills a node.

import { Client, Refused, Unavailable, UnknownOutcome } from "../dist/index.js";
import { all, collect, fails, same, until } from "./support.js";

export const cases = {
  async "any key and value comes back from get and scan"({ db }) {
    const rows = [
      ["k/../x", "12"],
      ["k/0", null],
      ["k/a b+c?#%", { é: [1] }],
      ["k/\u2028", new Uint8Array([0, 255])],
    ];
    for (const [key, value] of rows) {
      await db.put("lww", key, value);
      same((await db.get("lww", key)).value, value);
    }
    same(
      (await all(db.scan("lww", { prefix: "k/" }))).map(({ key, value }) => [key, value]),
      rows,
    );
    await db.delete("lww", "k/0");
    same(await db.get("lww", "k/0"), undefined);
    await fails(db.get("lww", ".."), TypeError);
    same((await fails(db.get("misspelt", "k"), Refused)).code, "no_such_bucket");
  },

  async "a scan goes through all pages, and a busy key takes every write"({ db }) {
    same(
      (await all(db.scan("many", { reverse: true }))).map(({ value }) => value.n),
      [...Array(1100).keys()].reverse(),
    );
    for (let number = 0; number < 70; number++) await db.put("lww", "busy", number);
    same((await db.get("lww", "busy")).value, 69);
  },

  async "conditions hold"({ db }) {
    await db.put("strong", "k", 1, { ifAbsent: true });
    const { etag } = await db.get("strong", "k");
    await db.put("strong", "k", 2, { ifMatch: etag });
    same((await fails(db.delete("strong", "k", { ifMatch: etag }), Refused)).status, 412);
  },

  async "it finds the nodes and prefers the fastest"({ urls, token, slow }) {
    const ranked = await new Client({ url: slow, token }).rank();
    same([ranked.slice(0, 3).sort(), ranked[3]], [urls, slow]);
  },

  async "a write whose answer is lost is done once, or its outcome is unknown"({ db, urls, token, lossy }) {
    await new Client({ url: [lossy, urls[1]], token, discover: false }).publish("lww", "once/", "hello");
    same((await all(db.scan("lww", { prefix: "once/" }))).length, 1);
    const hasty = new Client({ url: lossy, token, discover: false, timeout: 1000 });
    await fails(hasty.put("lww", "lost", 1), UnknownOutcome);
    await fails(hasty.get("lww", "lost"), Unavailable);
    await fails(hasty.watch("lww").next(), Unavailable);
  },

  async "a proxy's redirect is no success"({ token, base }) {
    await fails(new Client({ url: base, token }).publish("lww", "moved/", 1), Refused);
  },

  async "an abort and a departure end the retries of an outage"({ urls, token }) {
    const db = new Client({ url: urls, token, discover: false, timeout: 600_000 });
    const presence = await db.arrive("lww", "gone/1", { ttl: 1000 });
    const [real, failed, stop] = [globalThis.fetch, new Set(), new AbortController()];
    globalThis.fetch = (url, init) => {
      if (init.method !== "PUT" && !url.includes("/v1/kv/")) return real(url, init);
      failed.add(init.method);
      return Promise.reject(new TypeError("an outage"));
    };
    try {
      const topic = collect(db.subscribe("lww", "room/", { signal: stop.signal }));
      await until(() => failed.size === 2);
      stop.abort();
      let haveEnded = false;
      void Promise.all([topic.ended, presence.leave()]).then(() => (haveEnded = true));
      await until(() => haveEnded);
    } finally {
      globalThis.fetch = real;
    }
  },

  async "a watch, a topic and a presence outlive their node"({ db, urls, token, kill }) {
    const stop = new AbortController();
    const { signal } = stop;
    const client = () => new Client({ url: urls, token, discover: false });
    // The first request of each goes to the first node.
    await db.publish("lww", "room/", 0);
    const watch = collect(client().watch("lww", { prefix: "w/", values: true, signal }));
    const topic = collect(client().subscribe("lww", "room/", { signal }));
    const presence = await client().arrive("lww", "site/7", { value: { v: 1 }, ttl: 10_000 });
    const [{ since }] = await all(db.present("lww", "site/"));
    const large = "x".repeat(70_000);
    await until(() => watch.found.length && topic.found.length);
    await db.publish("lww", "room/", large);
    await until(() => topic.found.length === 2);

    const writer = client();
    await kill();
    const keys = [];
    for (let number = 1; number <= 20; number++) keys.push(await writer.publish("lww", "room/", number));
    same([...keys].sort(), keys);
    await until(() => watch.found.some(({ kind }) => kind === "lost") && watch.found.at(-1).kind === "reset");
    await until(async () => (await db.put("lww", "w/\u2028", [1]), watch.found.some(({ kind }) => kind === "put")));
    same(
      watch.found.find(({ kind }) => kind === "put"),
      { kind: "put", key: "w/\u2028", presence: false, value: [1] },
    );
    await until(() => topic.found.length >= 22);
    const sorted = topic.found.toSorted((a, b) => (a.key < b.key ? -1 : 1));
    same(
      sorted.map(({ value }) => value),
      [0, large, ...keys.map((_, at) => at + 1)],
    );

    await until(
      async () => !(await (await db.request("GET", "/v1/presence/lww/site/7")).json()).machines.includes("n1"),
    );
    same(await all(db.present("lww", "site/")), [{ id: "site/7", state: "present", since, value: { v: 1 } }]);
    await presence.leave();
    same(await all(db.present("lww", "site/")), []);
    stop.abort();
    await Promise.all([watch.ended, topic.ended]);
  },
};
