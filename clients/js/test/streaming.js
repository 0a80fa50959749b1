// Large transfers. These cases run only in Node, where the client streams an upload itself.

import { execFile } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { openAsBlob } from "node:fs";
import { readdir, readlink, rm, stat, truncate, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { setImmediate as nextTurn } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";

import { Client, Refused, UnknownOutcome } from "../dist/index.js";
import { fails, same, until, withFetch } from "./support.js";

const MIB = 2 ** 20;
const FILE_MIB = Number(process.env.RINGFORT_FILE_MIB ?? 2);
const PEAK_RSS_MIB_MAX = 200;
/** More than the socket buffers hold, so a server can respond while the client still sends. */
const BODY_BYTES = 32 * MIB;

setFlagsFromString("--expose-gc");
const collectGarbage = runInNewContext("gc");

/** Unlike RSS this leaves out garbage, so it shows a copy of even a small body. */
function liveBufferBytes() {
  // Buffers are freed in the background, and the second collection waits for that.
  collectGarbage();
  collectGarbage();
  return process.memoryUsage().arrayBuffers;
}

async function sparseFile(path, bytes) {
  await writeFile(path, "");
  await truncate(path, bytes);
  return path;
}

/** Runs `work` with a client of a server that passes each upload to `handle`. */
async function withServer(handle, work) {
  const server = createServer((request, response) =>
    request.method === "PUT" ? handle(request, response) : response.writeHead(404).end(),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");

  try {
    return await work(new Client({ url: `http://127.0.0.1:${server.address().port}`, token: "test", discover: false }));
  } finally {
    server.close();
    server.closeAllConnections();
  }
}

async function assertNoCopy(source) {
  const before = liveBufferBytes();
  let held;

  const measureHalfway = async (request, response) => {
    let size = 0;
    for await (const chunk of request) {
      size += chunk.length;
      if (size >= BODY_BYTES / 2) held ??= liveBufferBytes() - before;
    }
    response.end(JSON.stringify({ sha256: "", size }));
  };
  const { size } = await withServer(measureHalfway, (db) => db.putFile("files", "k", source));

  same(size, source.size ?? source.byteLength);
  if (held > BODY_BYTES / 4) throw new Error(`the upload holds ${Math.round(held / MIB)} MiB`);
}

export const cases = {
  async "streaming: an upload holds no copy of a file"({ directory }) {
    await assertNoCopy(await openAsBlob(await sparseFile(`${directory}/sparse`, BODY_BYTES)));
  },

  async "streaming: an array may be reused as soon as the call has begun"({ db }) {
    const source = new Uint8Array(5 * MIB);
    const sha256 = createHash("sha256").update(source).digest("hex");

    const upload = db.putFile("files", "reused", source);
    source.fill(1);

    if ((await upload).sha256 !== sha256) throw new Error("the file has bytes that were written after the call");
  },

  async "streaming: an upload holds no copy of a Blob"() {
    await assertNoCopy(new Blob(Array(BODY_BYTES / MIB).fill(new Blob([new Uint8Array(MIB)]))));
  },

  async "streaming: views, shared memory and slices of files arrive unchanged"({ db, directory }) {
    const bytes = randomBytes(600_000);
    const shared = new Uint8Array(new SharedArrayBuffer(bytes.length));
    shared.set(bytes);
    await writeFile(`${directory}/random`, bytes);
    const file = await openAsBlob(`${directory}/random`);

    const sha256 = createHash("sha256").update(bytes.subarray(8)).digest("hex");
    for (const source of [bytes.subarray(8), new Float64Array(shared.buffer, 8), new File([file.slice(8)], "name")]) {
      same((await db.putFile("files", "view", source)).sha256, sha256);
    }
  },

  async "streaming: a file of more than 4 GiB is not stored in part"({ db, directory }) {
    for (const excess of [0, 65_536]) {
      const source = await openAsBlob(await sparseFile(`${directory}/huge`, 2 ** 32 + excess));

      // A release of Node that reports the real size gets 413.
      await fails(db.putFile("files", "huge", source), source.size === excess ? RangeError : Refused);
      same(await db.fileInfo("files", "huge"), undefined);
    }
  },

  async "streaming: a refused upload closes its file"({ directory }) {
    const path = await sparseFile(`${directory}/refused`, BODY_BYTES);
    const source = await openAsBlob(path);
    const isOpen = async () => {
      const links = (await readdir("/proc/self/fd")).map((fd) => readlink(`/proc/self/fd/${fd}`).catch(() => "closed"));
      return (await Promise.all(links)).includes(path);
    };

    const refuse = (request, response) => response.writeHead(412).end();
    await withServer(refuse, (db) => fails(db.putFile("files", "k", source), Refused));

    await until(async () => !(await isOpen()));
  },

  async "streaming: a local error is thrown as it is"({ db, directory }) {
    const path = await sparseFile(`${directory}/deleted`, MIB);
    const source = await openAsBlob(path);
    await rm(path);

    same((await fails(db.putFile("files", "deleted", source), Error)).name, "NotReadableError");
    await fails(db.putFile("files", "deleted", new Uint8Array(1), { contentType: "a\nb" }), TypeError);
  },

  async "streaming: a refusal may have a reason phrase in Latin-1"() {
    const refuse = (request, response) => response.writeHead(403, "Accès refusé").end();

    same((await withServer(refuse, (db) => fails(db.putFile("files", "k", new Uint8Array(1)), Refused))).status, 403);
  },

  async "streaming: a Blob of several parts arrives whole"({ db }) {
    same((await db.putFile("files", "parts", new Blob(["a", "b"]))).size, 2);
  },

  async "streaming: a refusal is read although the socket never blocks"({ db }) {
    let sent = 0;

    // Like a node that discards the body as fast as it comes. The response needs one turn of the event loop.
    const discard = async (url, init, real) => {
      if (init.method !== "PUT") return real(url, init);

      let hasResponse = false;
      void nextTurn().then(() => (hasResponse = true));
      for await (const chunk of new Response(init.body).body) {
        sent += chunk.length;
        if (hasResponse) break;
      }
      return new Response("", { status: 413 });
    };
    await withFetch(discard, () => fails(db.putFile("files", "k", new Uint8Array(BODY_BYTES)), Refused));

    if (sent > MIB) throw new Error(`${sent} bytes were sent before the response was read`);
  },

  async "streaming: a connection that breaks before the end of the body leaves no doubt"() {
    let requests = 0;
    const breakThenRefuse = (request, response) =>
      ++requests === 1 ? request.socket.destroy() : response.writeHead(412).end();

    const error = await withServer(breakThenRefuse, (db) =>
      fails(db.putFile("files", "k", new Uint8Array(BODY_BYTES)), Refused),
    );
    same([error.status, requests], [412, 2]);
  },

  async "streaming: a redirect after a lost response leaves the doubt"() {
    let requests = 0;
    const loseThenRedirect = (request, response) => {
      if (++requests === 1) request.resume().on("end", () => request.socket.destroy());
      else response.writeHead(307, { Location: "/elsewhere" }).end();
    };

    const error = await withServer(loseThenRedirect, (db) =>
      fails(db.putFile("files", "k", new Uint8Array(MIB)), UnknownOutcome),
    );
    same(error.cause.status, 307);
  },

  async "streaming: the check for a redirect stores nothing"({ db }) {
    const stored = await db.putFile("files", "kept", new Blob(["1"]));
    let requests = 0;

    const failOnce = (url, init, real) => {
      if (init.method !== "PUT" || ++requests > 1) return real(url, init);
      return Promise.reject(new TypeError("fetch failed", { cause: new Error("without a code") }));
    };
    await withFetch(failOnce, () => db.putFile("files", "kept", new Uint8Array(MIB), { ifMatch: stored.etag }));
  },

  async "streaming: an abort ends an upload whose response stalls"() {
    const stop = new AbortController();
    const stall = (request, response) => request.resume().on("end", () => response.write("{"));

    const abortAfterHeaders = async (url, init, real) => {
      const response = await real(url, init);
      if (init.method === "PUT") void nextTurn().then(() => (collectGarbage(), stop.abort()));
      return response;
    };
    const upload = async (db) => {
      let error;
      db.putFile("files", "k", new Uint8Array(MIB), { signal: stop.signal }).catch((thrown) => (error = thrown));
      await until(() => error);
      same(error.name, "UnknownOutcome");
    };
    await withFetch(abortAfterHeaders, () => withServer(stall, upload));
  },

  async "streaming: a large file is uploaded and downloaded in bounded memory"({ db, urls, token, directory }) {
    const script = fileURLToPath(new URL("transfer.js", import.meta.url));
    const paths = { upload: await sparseFile(`${directory}/large`, FILE_MIB * MIB), download: `${directory}/copy` };

    for (const [direction, path] of Object.entries(paths)) {
      const { stdout } = await promisify(execFile)(process.execPath, [script, direction, urls[0], token, path]);
      console.log(`${direction} of ${FILE_MIB} MiB: peak RSS ${Number(stdout)} MiB`);
      same(Number(stdout) <= PEAK_RSS_MIB_MAX, true);
    }

    same((await stat(paths.download)).size, FILE_MIB * MIB);
    await db.deleteFile("files", "large");
  },
};
