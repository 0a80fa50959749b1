// Files, over good lines and over those that break.

import { Client, Refused, Unavailable, UnknownOutcome } from "../dist/index.js";
import { all, fails, same, withFetch } from "./support.js";

const data = Uint8Array.from({ length: 900_000 }, (_, at) => at % 251);
const pause = (ms) => new Promise((go) => setTimeout(go, ms));

async function holds(db, key, wanted) {
  const found = new Uint8Array(await new Blob(await all(db.readFile("files", key))).arrayBuffer());
  same([found.length, found.findIndex((byte, at) => byte !== wanted[at])], [wanted.length, -1]);
}

/** Without probes, the nodes keep the order that a case gives them. */
const unranked = (work) =>
  withFetch((url, init, real) => (url.endsWith("/v1/nodes") ? Response.error() : real(url, init)), work);

export const cases = {
  async "files: any source and key comes back, also behind nginx with gzip"({ db: direct, nginx, token }) {
    for (const db of [direct, new Client({ url: nginx, token, discover: false })]) {
      const stored = [
        await db.putFile("files", "k/a b+?#%", data, { contentType: "text/html" }),
        await db.putFile("files", "k/blob", new Blob([data], { type: "application/zip" })),
        await db.putFile("files", "k/empty", new Uint8Array()),
      ];
      same(
        stored.map(({ contentType }) => contentType),
        ["text/html", "application/zip", "application/octet-stream"],
      );
      same(await all(db.listFiles("files", { prefix: "k/" })), stored);
      for (const file of stored) {
        same(await db.fileInfo("files", file.key), file);
        await holds(db, file.key, file.key === "k/empty" ? [] : data);
        same((await fails(db.deleteFile("files", file.key, { ifMatch: '"other"' }), Refused)).status, 412);
        await db.deleteFile("files", file.key, { ifMatch: file.etag });
        same(await db.fileInfo("files", file.key), undefined);
      }
      same((await fails(all(db.readFile("files", "k/blob")), Refused)).code, "no_such_key");
      same((await fails(db.fileInfo("misspelt", "k"), Refused)).code, "no_such_bucket");
      await fails(db.putFile("files", "k", "a path or a text?"), TypeError);
    }
  },

  async "files: a refusal comes through a large body"({ db, urls, refusedUploads }) {
    const { sha256 } = await db.putFile("files", "taken", new Blob(["1"]));
    const large = (times) => new Blob(Array(times).fill(new Blob([data])));
    same((await fails(db.putFile("files", "taken", data, { sha256 }), Refused)).code, "wrong_digest");
    same((await fails(db.putFile("files", "taken", large(60), { ifAbsent: true }), Refused)).status, 412);
    same((await fails(new Client({ url: urls, token: "wrong" }).putFile("files", "taken", data), Refused)).status, 401);

    for (let round = 0; round < refusedUploads; round++) {
      same((await fails(db.putFile("files", "taken", large(1200)), Refused)).status, 413);
    }
  },

  async "files: a redirected upload says so"({ base, token }) {
    const db = new Client({ url: base, token, discover: false });

    for (const source of [new Uint8Array(1), data, new Blob([data])]) {
      const { problem } = await fails(db.putFile("files", "moved", source), Refused);
      same(problem.detail, "the server redirects; give the client the final address");
    }
  },

  async "files: an upload outlasts the timeout, and a failed condition after a lost answer is in doubt"({
    db,
    urls,
    slow,
    lossy,
    token,
  }) {
    let tries = 0;
    const breakLate = (url, init, real) =>
      init.method === "PUT" && ++tries === 1
        ? pause(700).then(() => Promise.reject(new Error("cut")))
        : real(url, init);
    await withFetch(breakLate, () =>
      new Client({ url: slow, token, discover: false, timeout: 500 }).putFile("files", "long", data),
    );
    same(tries, 2);
    const losing = new Client({ url: [lossy, urls[0]], token, discover: false });
    const error = await unranked(() =>
      fails(losing.putFile("files", "lost", data, { ifAbsent: true }), UnknownOutcome),
    );
    same(error.cause.status, 412);
    await holds(db, "lost", data);
  },

  async "files: a download resumes, and never mixes versions"({ db, urls, cutting, stalling, token }) {
    await db.putFile("files", "cut", data);
    const broken = new Client({ url: cutting, token, discover: false });
    await holds(broken, "cut", data);
    await unranked(() => holds(new Client({ url: [stalling, urls[1]], token, discover: false }), "cut", data));
    const stop = new AbortController();
    const [aborted, replaced] = [
      broken.readFile("files", "cut", { signal: stop.signal }),
      broken.readFile("files", "cut"),
    ];
    await Promise.all([aborted.next(), replaced.next()]);
    stop.abort();
    await fails(all(aborted), Unavailable);
    await db.putFile("files", "cut", data.toReversed());
    same((await fails(all(replaced), Refused)).status, 412);
  },

  async "files: a wrong rest is not passed on, and a list goes on after an empty page"({ urls, token }) {
    const db = new Client({ url: urls[0], token, discover: false, timeout: 1 });
    const whole = { ETag: `"${"a".repeat(64)}"`, "Content-Length": "4" };
    const rest = { ETag: whole.ETag, "Content-Range": "bytes 2-3/4" };
    for (const [body, headers] of [
      ["abcd", whole],
      ["Sign in", {}],
      ["", rest],
      ["CD", { ...rest, ETag: `"${"b".repeat(64)}"` }],
    ]) {
      const pieces = db.readFile("files", "k");
      await withFetch(
        () => new Response("ab", { headers: whole }),
        () => pieces.next(),
      );
      await withFetch(
        () => new Response(body, { headers }),
        () => fails(pieces.next(), Unavailable),
      );
    }
    const page = (url) =>
      Response.json(url.includes("after=j") ? { files: [{ key: "k" }], next: null } : { files: [], next: "j" });
    same(await withFetch(page, () => all(db.listFiles("files"))), [{ key: "k" }]);
  },

  async "files: a wait ends with a new version, a delete or its signal"({ db }) {
    let found;
    for (const text of ["1", "2", undefined]) {
      const waiting = db.waitForFile("files", "awaited", found?.etag);
      await fails(db.waitForFile("files", "awaited", found?.etag, { signal: AbortSignal.timeout(200) }), Unavailable);
      found = await (text ? db.putFile("files", "awaited", new Blob([text])) : db.deleteFile("files", "awaited"));
      same(await waiting, found);
    }
  },
};
