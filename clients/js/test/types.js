// Every type of JavaScript as a value, a key and a term.

import { all, fails, same } from "./support.js";

/** Evaluates the code with another set of built-in classes. */
async function inOtherRealm(code) {
  if (!globalThis.document) return (await import("node:vm")).runInNewContext(code);
  return document.documentElement.appendChild(document.createElement("iframe")).contentWindow.eval(code);
}

export const cases = {
  async "types: each form of bytes is stored as its bytes"({ db }) {
    const { buffer } = new Uint8Array([0, 0, 1, 2, 3, 4, 0, 0]);
    // A page has no global `SharedArrayBuffer`, but it can get one this way.
    const shared = new WebAssembly.Memory({ initial: 1, maximum: 1, shared: true }).buffer;
    new Uint8Array(shared).set([1, 2, 3, 4]);
    const forms = [
      buffer.slice(2, 6),
      new DataView(buffer, 2, 4),
      new Uint16Array(buffer, 2, 2),
      new Float32Array(buffer.slice(2, 6)),
      new Int8Array(shared, 0, 4),
      (globalThis.Buffer ?? Uint8Array).from([0, 1, 2, 3, 4]).subarray(1),
      new Blob([buffer.slice(2, 6)], { type: "text/plain" }),
      new File([buffer.slice(2, 6)], "photo"),
      await inOtherRealm("new Uint8Array([1, 2, 3, 4])"),
      await inOtherRealm("new Uint8Array([1, 2, 3, 4]).buffer"),
    ];
    for (const form of forms) {
      await db.put("lww", "bytes", form);
      same((await db.get("lww", "bytes")).value, new Uint8Array([1, 2, 3, 4]));
    }
    await db.put("lww", "bytes", shared);
    same((await db.get("lww", "bytes")).value.length, 65_536);
  },

  async "types: what JSON would lose is refused, also inside an object"({ db }) {
    class Hidden {
      #cents = 1;
      get cents() {
        return this.#cents;
      }
    }
    const lossy = [
      ...[
        new Map([[1, 2]]),
        new Set([1]),
        new WeakMap(),
        Promise.resolve(1),
        /a/,
        Object.assign(new Error("a"), { code: 1 }),
      ],
      ...[
        NaN,
        -Infinity,
        Object(NaN),
        1n,
        Object(1n),
        Symbol("a"),
        Object(Symbol("a")),
        () => 1,
        new Date(NaN),
        [undefined],
        Array(1),
      ],
      ...[new Blob(["a"]).stream(), new Response("a"), [1].values(), new Hidden(), { toJSON: () => new Set() }],
      { count: 1, async *[Symbol.asyncIterator]() {} },
      await inOtherRealm("new Map([[1, 2]])"),
    ];
    for (const value of [...lossy, undefined, "\ud800"]) await fails(db.put("lww", "lossy", value), TypeError);
    for (const value of [...lossy, new ArrayBuffer(1), new Uint8Array(1), new Blob(["a"])]) {
      const { message } = await fails(db.put("lww", "lossy", { list: [{ inner: value }] }), TypeError);
      same(message.includes("value.list[0].inner"), true);
    }
    same(await db.get("lww", "lossy"), undefined);
  },

  async "types: what JSON can hold is stored"({ db }) {
    class Point {
      x = 1;
    }
    const value = {
      absent: undefined,
      own: { toJSON: () => 1 },
      date: new Date(0),
      boxed: [Object(1), Object("a"), Object(false)],
      objects: [new Point(), Object.create(null), {}, await inOtherRealm("({ empty: {}, list: [] })")],
    };
    await db.put("lww", "json", value);
    same((await db.get("lww", "json")).value, value);
  },

  async "types: a key or a term means what it says, or is refused"({ db }) {
    for (const key of [
      undefined,
      null,
      {},
      ["a"],
      NaN,
      new Map(),
      () => 1,
      Symbol("a"),
      "\ud800",
      new Date(0),
      new Uint8Array([255]),
    ]) {
      await fails(db.put("lww", key, 1), TypeError);
    }
    for (const prefix of [null, {}, "\ud800", new Date(NaN)]) await fails(all(db.scan("lww", { prefix })), TypeError);
    await fails(all(db.scan("lww", "t/")), TypeError);
    for (const key of [7, 7n, Object("7"), { toString: () => "7" }, new TextEncoder().encode("7")]) {
      await db.put("lww", key, typeof key);
      same((await db.get("lww", "7")).value, typeof key);
    }
    await db.put("lww", new Date(5).toISOString(), 5);
    same(
      (await all(db.scan("lww", { from: new Date(0), before: new Date(9) }))).map(({ value }) => value),
      [5],
    );
  },

  async "types: a presence keeps a text that looks like JSON"({ db }) {
    for (const value of ["12", "open", ""]) {
      const presence = await db.arrive("lww", "text/1", { value });
      const listed = await all(db.present("lww", "text/"));
      await presence.leave();
      same(listed[0].value, value);
    }
  },
};
