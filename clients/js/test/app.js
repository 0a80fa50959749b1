// Calls of the app in clients/test-app.

import { Client, Refused, UnknownOutcome } from "../dist/index.js";
import { fails, same, withFetch } from "./support.js";

const PROBLEM = { "content-type": "application/problem+json" };
const UNAVAILABLE = { code: "app_unavailable", outcome: "failed" };

const calls = async (db, name) => (await db.get("lww", `app/${name}`)).value;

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
    same((await after("GET", 503)).status, 200);
    same(await calls(db, "moved"), 3);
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
