// A function as the token.

import { Client, Refused, TokenError, Unavailable, UnknownOutcome } from "../dist/index.js";
import { all, collect, fails, same, until, withFetch } from "./support.js";

const hang = () => new Promise(() => {});

function broken() {
  throw new Error("signed out");
}

/** A client that gets each of `results` in turn, and then the last one for ever. */
async function clientWith({ urls, token }, ...results) {
  let next = () => token;
  const db = new Client({ url: urls[0], token: () => next(), discover: false });

  // A ranking in the background would take one of the results.
  await db.rank();
  next = () => (results.length > 1 ? results.shift() : results[0])();
  return db;
}

export const cases = {
  async "tokens: a watch, a wait, a presence and a worker outlive tokens that expire"({ db: admin, urls, base }) {
    const issued = [];
    let renewAt = 0;
    const current = () => {
      if (performance.now() >= renewAt) {
        renewAt = performance.now() + 1000;
        issued.push(fetch(`${base}/token`, { method: "POST" }).then((response) => response.text()));
      }
      return issued.at(-1);
    };

    const db = new Client({ url: urls[0], token: current, discover: false });
    const stop = new AbortController();
    const errors = [];
    const onError = (error) => errors.push(String(error));
    const watch = collect(db.watch("lww", { prefix: "renewed/", signal: stop.signal }));
    const waited = db.waitForDocument("renewed", undefined);
    const presence = await db.arrive("lww", "renewing", { ttl: 5000, onError });
    const worker = db
      .queue("jobs")
      .work(() => stop.abort(), { group: "renewed", wait: 30_000, signal: stop.signal, onError });

    await until(() => watch.found.filter(({ kind }) => kind === "reset").length >= 3);
    same((await fails(new Client({ url: urls[0], token: await issued[0] }).get("lww", "a"), Refused)).status, 401);

    // A change between two streams has no event.
    await until(async () => {
      await db.put("lww", "renewed/a", 1);
      return watch.found.some(({ key }) => key === "renewed/a");
    });
    await admin.putDocument("renewed", 7);
    same((await waited).value, 7);
    same((await all(db.present("lww", "renewing"))).length, 1);

    await db.queue("jobs").put(1, { group: "renewed" });
    await Promise.all([worker, watch.ended, presence.leave()]);
    same(errors, []);
  },

  async "tokens: discovery uses the function, and a refused token is replaced once"(setup) {
    const good = () => `${setup.token}\n`;
    const stale = () => clientWith(setup, () => "stale", good);
    same((await new Client({ url: setup.urls[0], token: good }).rank()).length, 3);

    await (await stale()).putFile("files", "renewed", new Uint8Array([7]));
    same((await all((await stale()).readFile("files", "renewed")))[0][0], 7);
    await (await stale()).patch("map", "renewed", { visits: { add: 1 } });
    const watch = (await stale()).watch("lww");
    same((await watch.next()).value.kind, "reset");
    await watch.return();

    let calls = 0;
    const wrong = await clientWith(setup, () => `wrong-${calls++}`);
    await fails(wrong.get("lww", "a"), Refused);
    await fails(wrong.watch("lww").next(), Refused);
    same(calls, 4);
  },

  async "tokens: an error, a hang and a bad result reach the caller"({ urls }) {
    for (const token of [broken, async () => broken(), hang, () => undefined, () => "", () => "Bearer secret"]) {
      const db = new Client({ url: urls, token, timeout: 1 });
      const calls = [
        db.put("lww", "a", 1),
        db.putFile("files", "a", new Uint8Array(1)),
        db.watch("lww").next(),
        db.rank(),
      ];

      for (const error of await Promise.all(calls.map((call) => fails(call, TokenError)))) {
        same(/secret|http/.test(error.message), false);
        if (token === broken) same(error.cause.message, "signed out");
      }
    }
  },

  async "tokens: an abort ends the wait for the function"({ urls }) {
    const db = new Client({ url: urls, token: hang, timeout: Infinity });

    await fails(db.get("lww", "a", { signal: AbortSignal.timeout(50) }), Unavailable);
    await fails(db.get("lww", "a", { signal: AbortSignal.abort() }), Unavailable);
    same(await all(db.subscribe("lww", "a/", { signal: AbortSignal.timeout(50) })), []);
  },

  async "tokens: only a lost answer puts a write in doubt"(setup) {
    const put = async (token, losses) => {
      const db = await clientWith(setup, () => token, broken);
      const lose = (url, init, real) =>
        init.method === "PUT" && losses-- > 0 ? Promise.reject(new TypeError("lost")) : real(url, init);
      return withFetch(lose, () => db.put("lww", "doubted", 1));
    };

    await put(setup.token, 1);
    await fails(put("stale", 0), TokenError);
    same((await fails(put("stale", 1), UnknownOutcome)).cause.name, "TokenError");
  },

  async "tokens: a presence and a worker report a failed function, and go on"({ urls, token }) {
    let isBroken = false;
    const db = new Client({ url: urls[0], token: () => (isBroken ? broken() : token), discover: false });
    const onError = (error) => (isBroken &&= !(error instanceof TokenError));
    const breakUntilReported = () => {
      isBroken = true;
      return until(() => !isBroken);
    };

    const presence = await db.arrive("lww", "reporting", { ttl: 5000, onError });
    await breakUntilReported();
    await breakUntilReported();
    await presence.leave();

    // The function fails for a take, an extension, the job's own request and the report.
    const stop = new AbortController();
    const tries = [];
    const handle = async (job) => {
      tries.push(job.try);
      if (job.value === "last") return stop.abort();

      await breakUntilReported();
      isBroken = true;
      if (tries.length === 1) await db.get("lww", "a");
    };
    for (const value of ["first", "last"]) await db.queue("jobs").put(value, { group: "reporting" });

    isBroken = true;
    await db.queue("jobs").work(handle, { group: "reporting", lease: 5000, wait: 1000, signal: stop.signal, onError });
    same(tries, [1, 1, 1]);
  },
};
