// Runs one method of an object on a copy of its state. The node commits the change that this returns.

import { RingfortError, jobOptions, toJson } from "./context.js";
import { native } from "./native.js";

/** @typedef {import("./context.js").About} About */
/** @typedef {import("./context.js").Context} Context */
/** @typedef {Record<string, (...values: unknown[]) => unknown>} Class */
/** @typedef {{ class: string, id: string, method: string, argument?: unknown, is_once: boolean, now: number | null }} Invocation */
/** @typedef {{ format: number, state: unknown, wake_at: number | null, alarms: string[] }} Stored */
/** @typedef {{ puts?: Map<string, string>, alarms: string[], isOver: boolean, refusal?: Error }} Effects */

const KIB = 1024;
const PUTS_MAX = 64;

/** @type {(text: string, kib: number, limit: string) => string} */
function within(text, kib, limit) {
  if (text.length * 3 > kib * KIB && native.encode(text).length > kib * KIB) throw new RangeError(limit);
  return text;
}

/** @type {(value: unknown) => string} */
function encodeValue(value) {
  if (value === undefined) throw new TypeError("a put or a job needs a value");
  if (typeof value === "string") return JSON.stringify({ text: value.toWellFormed() });
  if (value instanceof ArrayBuffer) return encodeValue(new Uint8Array(value));
  if (!ArrayBuffer.isView(value)) return `{"json":${toJson(value)}}`;
  return JSON.stringify({ base64: new Uint8Array(value.buffer, value.byteOffset, value.byteLength).toBase64() });
}

/** @type {(time: unknown) => number | null} */
function timeOf(time) {
  if (time === null || time === undefined) return null;
  const ms = typeof time === "number" || time instanceof Date ? new Date(time).getTime() : NaN;
  if (Number.isNaN(ms)) throw new TypeError("me.wakeAt must be milliseconds since 1970, a Date or null");
  // Such a timer would be due at once, again and again.
  if (ms >= 1e9 && ms < 1e10) throw new RangeError("me.wakeAt looks like seconds; it must be milliseconds since 1970");
  return Math.max(ms, 0);
}

/** @type {(effects: Effects) => never} */
function refuseTime(effects) {
  effects.refusal = Object.assign(
    new RingfortError("clock_disputed: the clocks of the machines disagree, so me.now is unknown"),
    { status: 503, code: "clock_disputed" },
  );
  throw effects.refusal;
}

/** @type {(effects: Effects) => Map<string, string>} Most calls put nothing, so the map is created on demand. */
function openPuts(effects) {
  if (effects.isOver) throw new TypeError("the method has ended; await its work before you return");
  return (effects.puts ??= new Map());
}

class Me {
  #ctx;
  #about;
  #effects;

  /**
   * @param {Invocation & Stored} input
   * @param {Context} ctx
   * @param {About} about
   * @param {Effects} effects
   */
  constructor(input, ctx, about, effects) {
    this.#ctx = ctx;
    this.#about = about;
    this.#effects = effects;
    this.id = input.id;
    this.now = input.now;
    this.state = input.state;
    this.wakeAt = input.wake_at;
    if (input.now === null) Object.defineProperty(this, "now", { get: () => refuseTime(effects) });
  }

  /** @type {Context["get"]} */
  get(bucket, key) {
    return this.#ctx.get(bucket, key);
  }

  /** @type {Context["list"]} */
  list(bucket, options) {
    return this.#ctx.list(bucket, options);
  }

  /** @type {Context["document"]} */
  document(name, options) {
    return this.#ctx.document(name, options);
  }

  /**
   * Whatever the store would refuse for good must be refused here, before the commit.
   * @param {string} bucket
   * @param {unknown} key
   * @param {unknown} value
   * @param {unknown} [options]
   */
  put(bucket, key, value, options) {
    const puts = openPuts(this.#effects);
    if (options !== undefined) throw new TypeError("me.put takes no options");
    if (!this.#about.outputs.includes(bucket)) {
      throw new TypeError(
        "me.put needs an lww, siblings or strong bucket of app.toml that holds no objects and is no mirror",
      );
    }
    if (typeof key !== "string" || key === "" || !key.isWellFormed())
      throw new TypeError("me.put needs a string as its key");
    const place = `"bucket":"${bucket}","key":${JSON.stringify(within(key, 1, "a key may have 1 KiB"))}`;
    if (puts.size >= PUTS_MAX && !puts.has(place)) throw new RangeError("a call may put 64 values");
    puts.set(place, `{${place},"value":${encodeValue(value)}}`);
  }

  /**
   * The node checks the ranges of the options before the commit, and gives the job its key.
   * @param {string} queue
   * @param {unknown} value
   * @param {Record<string, unknown>} options
   */
  enqueue(queue, value, options = {}) {
    const puts = openPuts(this.#effects);
    if (!this.#about.queues.includes(queue)) throw new TypeError("app.toml declares no such queue");
    if (puts.size >= PUTS_MAX) throw new RangeError("a call may put 64 values and jobs");
    puts.set(
      String(puts.size),
      `{"bucket":"${queue}","key":"","value":${encodeValue(value)},"job":${JSON.stringify(jobOptions(options))}}`,
    );
  }

  /**
   * @param {string} name
   * @param {unknown} on
   */
  alarm(name, on) {
    if (!this.#about.alarms.includes(name)) throw new TypeError("app.toml declares no such alarm");
    if (typeof on !== "boolean") throw new TypeError("me.alarm needs true or false");
    const others = this.#effects.alarms.filter((alarm) => alarm !== name);
    this.#effects.alarms = on ? [...others, name] : others;
  }
}

/**
 * @param {Class} methods
 * @param {Invocation & Stored} input
 * @param {Context} ctx
 * @param {About} about
 * @returns {Promise<string>}
 */
export async function runMethod(methods, input, ctx, about) {
  /** @type {Effects} */
  const effects = { alarms: input.alarms, isOver: false };
  const me = new Me(input, ctx, about, effects);
  const initial = input.state === null ? toJson(methods.initial ?? {}) : undefined;
  let result;
  try {
    if (initial !== undefined) {
      me.state = JSON.parse(initial);
    } else if (input.format !== about.classes[input.class]) {
      me.state = await methods.migrate?.(me.state, input.format);
      if (me.state === undefined || me.state === null) throw new TypeError("migrate must return the new state");
    }
    const method = methods[input.method];
    if (!method) throw new TypeError("an object with a timer needs a method wake(me)");
    result = toJson(await method.call(methods, me, input.argument));
  } catch (error) {
    // The method may have wrapped the refusal in an error of its own.
    throw effects.refusal ?? error;
  }
  effects.isOver = true;

  if (Object.keys(me).length > 4) throw new TypeError("only me.state and me.wakeAt can be set");
  if (me.state === undefined || typeof me.state === "function")
    throw new TypeError("me.state must be JSON, or null to remove the object");
  const state = within(toJson(me.state), 128, "the state of an object may have 128 KiB");
  const wakeAt = me.wakeAt === input.wake_at ? input.wake_at : timeOf(me.wakeAt);
  // A later version may have left a timer before it was rolled back.
  if (wakeAt !== null && wakeAt !== input.wake_at && !methods.wake)
    throw new TypeError("an object with a timer needs a method wake(me)");
  const out = effects.puts ? within([...effects.puts.values()].join(), 512, "the puts of a call may have 512 KiB") : "";
  within(result, input.is_once ? 16 : 128, "a result may have 128 KiB, and 16 KiB with a once key");
  // A mere look at an id creates no object.
  const stored = state === initial && wakeAt === null && effects.alarms.length === 0 ? "null" : state;
  const alarms = effects.alarms.length === 0 ? "[]" : JSON.stringify(effects.alarms);
  return `{"state":${stored},"wake_at":${String(wakeAt)},"alarms":${alarms},"out":[${out}],"result":${result}}`;
}
