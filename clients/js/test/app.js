// Calls of the app in clients/test-app.

import { Client, Refused, UnknownOutcome } from "../dist/index.js";
import { all, fails, same, withFetch } from "./support.js";

const PROBLEM = { "content-type": "application/problem+json" };
const UNAVAILABLE = { code: "app_unavailable", outcome: "failed" };

const calls = async (db, name) => (await db.get("lww", `app/${name}`)).value;

const next = async (events) => (await events.next()).value;

export const cases = {
  async "app: values and headers go there and back, also through nginx"({ nginx, token }) {
    const db = new Client({ url: nginx, token, discover: false });
    for (const value of [{ é: [1] }, "12", new Uint8Array([0, 255]), 0, undefined]) {
      const answer = await db.callApp("patch", "/app/echo", value, { headers: { "X-Own": "1" } });
      same([answer.status, answer.headers.get("X-Own"), answer.value], [200, "1", value]);
    }
    for (const wrong of [["echo"], ["/app/../v1/status"], ["/app/echo", "a body"]])
      await fails(db.callApp("GET", ...wrong), TypeError);
  },

  async "app: any status of the app is returned, even with the words of a node"({ db }) {
    for (const status of [404, 429, 500, 503]) {
      const answer = await db.callApp("POST", `/app/own?status=${status}`, UNAVAILABLE, { headers: PROBLEM });
      same([answer.status, answer.value], [status, UNAVAILABLE]);
    }
    same(
      (await db.callApp("POST", "/app/own?status=303", 1, { headers: { Location: "/" } })).status,
      globalThis.document ? 0 : 303,
    );
    same(await calls(db, "own"), 5);
  },

  async "app: a failed handler and a lost answer are not repeated"({ db, urls, token, lossy }) {
    same((await fails(db.callApp("POST", "/app/fails?throw"), UnknownOutcome)).cause.code, "app_failed");
    for (const method of ["GET", "HEAD"])
      same((await fails(db.callApp(method, "/app/fails?throw"), Refused)).status, 500);
    same(await calls(db, "fails"), 3);
    // The app's count would not do: Chromium itself sends a request again when a reused connection breaks.
    const sent = [];
    const lose = () => new Client({ url: [lossy, urls[1]], token, discover: false }).callApp("POST", "/app/lost");
    await fails(
      withFetch((url, init, real) => (sent.push(url), real(url, init)), lose),
      UnknownOutcome,
    );
    same(
      sent.filter((url) => url.includes("/app/")),
      [`${lossy}/app/lost`],
    );
  },

  async "app: a write goes to another node only if it had no effect"({ db }) {
    const after = (method, status, problem) => {
      const first = [
        problem ? Response.json(problem, { status, headers: PROBLEM }) : new Response("a proxy's page", { status }),
      ];
      return withFetch(
        (url, init, real) => (url.includes("/app/") && first.pop()) || real(url, init),
        () => db.callApp(method, "/app/moved"),
      );
    };
    for (const first of [
      [503, UNAVAILABLE],
      [429, { code: "too_many_requests" }],
    ])
      same((await after("POST", ...first)).status, 200);
    for (const first of [[429, { code: "app_unfinished", outcome: "unknown" }], [503], [200]])
      await fails(after("POST", ...first), UnknownOutcome);
    await fails(after("POST", 412, { code: "condition_failed", outcome: "unknown" }), UnknownOutcome);
    same((await after("GET", 503)).status, 200);
    same(await calls(db, "moved"), 3);
  },

  async "app: a live stream has the changes of its prefix, also through nginx"({ db, nginx, token }) {
    const events = new Client({ url: nginx, token, discover: false }).watchApp("/app/live?live=live/");
    const nextOf = async (kind, key) => {
      for (;;) {
        const event = await next(events);
        same(event.key?.startsWith("live/") ?? true, true);
        if (event.kind === kind && event.key === key) return event;
      }
    };
    same(await next(events), { kind: "reset" });

    await db.put("lww", "lives", 0);
    await db.put("lww", "live/1", { é: 1 });
    same((await nextOf("put", "live/1")).value, { é: 1 });
    await db.put("lww", "live/2", new Uint8Array(70_000));
    same("value" in (await nextOf("put", "live/2")), false);
    await db.delete("lww", "live/1");
    await nextOf("delete", "live/1");
    await events.return();
  },

  async "app: a live stream is renewed at its node, moves on otherwise, and hands out no expired value"({
    urls,
    token,
  }) {
    const expired = JSON.stringify({ key: "a", content_type: "text/plain", text: "old", expires: new Date(0) });
    for (const [reason, second] of Object.entries({ renew: urls[0], moved: urls[1] })) {
      const first = `event: change\ndata: ${expired}\n\nevent: end\ndata: {"reason":"${reason}"}\n\n`;
      const asked = [];
      const change = async (url, init, real) => {
        // A ranking would change the order of the nodes.
        if (!url.includes("/app/")) throw new Error("only the app answers");
        return asked.push(new URL(url).origin) === 1 ? new Response(first) : real(url, init);
      };

      await withFetch(change, async () => {
        const events = new Client({ url: urls, token }).watchApp("/app/renewed?live=live/");
        const { kind, value } = await next(events);
        same(
          [kind, value, await next(events), await next(events)],
          ["put", undefined, { kind: "lost" }, { kind: "reset" }],
        );
        await events.return();
      });
      same(asked, [urls[0], second]);
    }
  },

  async "app: a file is resumed after each break"({ db, cutting, token }) {
    const cut = new Client({ url: cutting, token, discover: false });
    for (const size of [0, 1_000_000]) {
      const bytes = Uint8Array.from({ length: size }, (_, at) => at % 251);
      await db.putFile("served", "image", bytes);
      const found = new Uint8Array(await new Blob(await all(cut.readAppFile("/app/cut?file=image"))).arrayBuffer());
      same([found.length, found.every((byte, at) => byte === bytes[at])], [size, true]);
    }
    same((await calls(db, "cut")) > 3, true);

    same((await fails(all(db.readAppFile("/app/cut?file=image", { ifMatch: '"old"' })), Refused)).status, 412);
    same((await fails(all(db.readAppFile("/app/cut?file=absent")), Refused)).code, "no_such_key");
  },

  async "app: another response than the stream or the file throws at once"({ db }) {
    for (const name of ["watchApp", "readAppFile"]) {
      for (const [query, status] of Object.entries({ "status=200": 200, "status=403": 403, throw: 500 }))
        same((await fails(all(db[name](`/app/${name}?${query}`)), Refused)).status, status);
      same(await calls(db, name), 3);
      await fails(all(db[name]("/app/../v1/status")), TypeError);
    }
  },

  async "app: an object gets its argument unchanged or not at all"({ db }) {
    const echo = (...rest) => db.callObject("Counter", "../é", "echo", ...rest);
    for (const value of [{ é: [1.5] }, "12", false, null]) same(await echo(value), value);
    same(await echo(), "nothing");
    for (const value of [new Uint8Array(1), new Map(), [NaN], 1n, () => 1]) await fails(echo(value), TypeError);
    await fails(echo(1, "a key in place of the options"), TypeError);
  },

  async "app: a call of an object is repeated only with a once key"({ db }) {
    const spoiled = [
      () => Promise.reject(new Error("lost")),
      () => Response.json({}),
      () => new Response("a proxy's page", { status: 500 }),
    ];
    for (const [id, spoil] of spoiled.entries()) {
      const add = (amount, once) => {
        const first = [spoil];
        const change = (url, init, real) => real(url, init).then(url.includes("/app/") ? first.pop() : undefined);
        return withFetch(change, () => db.callObject("Counter", id, "add", amount, { once }));
      };
      for (const once of [undefined, null]) await fails(add(1, once), UnknownOutcome);
      same(await add(10, "a"), 12);
    }
  },

  async "app: a failed method is not repeated"({ db }) {
    const sent = [];
    await withFetch(
      (url, init, real) => (sent.push(url), real(url, init)),
      async () => {
        for (const once of [undefined, "a"])
          same((await fails(db.callObject("Counter", "fails", "fail", 1, { once }), Refused)).code, "method_failed");
      },
    );
    same(sent.filter((url) => url.includes("/app/")).length, 2);
  },
};
