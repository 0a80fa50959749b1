// Follows one room through one stream, and delivers each message once and in order. After a failure it tries the next machine.

import { describeOutage, fetchJson, pause, Refusal, untilVisible } from "./network.js";

/**
 * @typedef {object} Listener
 * @property {(message: Chat.Message) => void} message
 * @property {(room: Chat.Room, online: Set<string>) => void} members
 * @property {(text: string) => void} status
 * @property {(reason: string) => void} ended
 */

// Two beats are missing by then. A frozen machine closes no connection, so nothing else shows it.
const SILENCE_MS = 12_000;
// Enough for the largest attachment on a slow line.
const UPLOAD_TIMEOUT_MS = 120_000;
const HISTORY_STEP = 50;
// After these refusals, no request of this connection can succeed.
const FINAL_CODES = ["not_member", "bad_pass", "other_user"];

export class Connection {
  #bases;
  #credentials;
  #listener;
  #attempts = 0;
  /** Ends the stream and the requests at the present machine. */
  #attempt = new AbortController();
  /** @type {Refusal | null} */
  #closedBy = null;
  /** @type {Date | null} When the room was last known to be shown as it is. */
  #updatedAt = null;

  /** The messages from `first` to just before `next` are delivered. Both are 0 until the room is known. */
  #first = 0;
  #next = 0;
  /** @type {Map<number, Chat.Message>} Messages that have overtaken an earlier one. */
  #early = new Map();

  /**
   * @param {string[]} bases The room's address at each machine.
   * @param {Record<string, string>} credentials Added to each query.
   * @param {Listener} listener
   */
  constructor(bases, credentials, listener) {
    this.#bases = bases;
    this.#credentials = credentials;
    this.#listener = listener;
  }

  get isClosed() {
    return this.#closedBy !== null;
  }

  async run() {
    this.#listener.status("Connecting…");

    for (await untilVisible(); !this.isClosed; await untilVisible()) {
      const stream = new AbortController();
      await this.#follow(AbortSignal.any([stream.signal, this.#attempt.signal])).catch(() => stream.abort());
      if (this.isClosed) return;

      this.#listener.status(describeOutage(this.#updatedAt));
      // The machine has not failed, and an upload to it goes on.
      if (document.hidden) continue;

      this.#attempt.abort();
      this.#attempt = new AbortController();
      this.#attempts += 1;
      await pause();
    }
  }

  /** All later requests throw the refusal. */
  close(refusal = new Refusal({ code: "closed", detail: "The room is closed." })) {
    if (this.isClosed) return;
    this.#closedBy = refusal;
    this.#attempt.abort();

    const isRemoved = refusal.code === "not_member" && this.#next > 0;
    this.#listener.ended(isRemoved ? "You were removed from this room." : refusal.message);
  }

  /** @type {(action: string, query?: Record<string, string>) => string} */
  url(action, query) {
    const base = this.#bases[this.#attempts % this.#bases.length];
    return `${base}/${action}?${new URLSearchParams({ ...query, ...this.#credentials })}`;
  }

  /**
   * @param {string} method
   * @param {string} action
   * @param {{ query?: Record<string, string>, body?: object, signal?: AbortSignal }} options
   * @returns {Promise<any>}
   */
  async request(method, action, { query, body, signal } = {}) {
    if (this.#closedBy) throw this.#closedBy;

    const isUpload = body instanceof ArrayBuffer;
    const signals = [this.#attempt.signal, AbortSignal.timeout(isUpload ? UPLOAD_TIMEOUT_MS : SILENCE_MS)];
    if (signal) signals.push(signal);

    try {
      const options = { method, signal: AbortSignal.any(signals), body: isUpload ? body : JSON.stringify(body) };
      return await fetchJson(this.url(action, query), options);
    } catch (error) {
      if (error instanceof Refusal && FINAL_CODES.includes(error.code)) this.close(error);
      throw error;
    }
  }

  /**
   * No message that is sent from now on gets a lower number.
   * @returns {Promise<number>}
   */
  async nextNumber() {
    return this.#next || (await this.request("GET", "state")).count + 1;
  }

  /** @type {(from: number) => Promise<Chat.Message[]>} */
  history(from) {
    return this.request("GET", "messages", { query: { from: String(from) } });
  }

  /** Returns some messages before the first delivered one. */
  async earlier() {
    const from = Math.max(1, this.#first - HISTORY_STEP);
    const messages = (await this.history(from)).filter(({ number }) => number < this.#first);
    this.#first = Math.min(this.#first, from);
    return messages;
  }

  /**
   * Throws when the stream is lost or out of date.
   * @param {AbortSignal} signal
   */
  async #follow(signal) {
    /** @type {Chat.Room} */
    let room = await this.request("GET", "state");
    const { epoch } = room;
    if (!this.#next) this.#first = this.#next = Math.max(1, room.count + 1 - HISTORY_STEP);

    const refresh = async () => {
      room = await this.request("GET", "state");
      if (room.epoch !== epoch) throw new Error("a member was removed");
      await this.#catchUp(room.count);
    };
    // Messages still flow if presence fails.
    const renewPresence = () => this.request("POST", "online").catch(() => {});

    let online = new Set();
    let beats = 0;
    const events = openStream(this.url("live", { epoch: String(epoch) }), signal);
    for (;;) {
      const { type, key, value, presence, deleted } = (await events.read()).value;

      if (type === "reset") {
        renewPresence();
        await refresh();
        online = new Set(await this.request("GET", "online"));
      } else if (type === "beat") {
        if (++beats % 2 === 0) renewPresence();
        // The history can lag behind the room's count.
        await this.#catchUp(Math.max(room.count, ...this.#early.keys()));
      } else if (presence) {
        online[deleted ? "delete" : "add"](key.split("/").at(-1));
      } else if (value?.number) {
        this.#receive(value);
        await this.#catchUp(value.number);
      } else {
        await refresh();
      }

      signal.throwIfAborted();
      this.#updatedAt = new Date();
      this.#listener.status("Connected");
      this.#listener.members(room, online);
    }
  }

  /**
   * Fills the gap up to a message, as far as the history has it.
   * @param {number} last
   */
  async #catchUp(last) {
    while (this.#next <= last) {
      const from = this.#next;
      for (const message of await this.history(from)) this.#receive(message);
      if (this.#next === from) return;
    }
  }

  /** @param {Chat.Message} message */
  #receive(message) {
    if (message.number >= this.#next) this.#early.set(message.number, message);

    for (let due; (due = this.#early.get(this.#next)); this.#next += 1) {
      this.#early.delete(this.#next);
      this.#listener.message(due);
    }
  }
}

/**
 * Queues the events, so that a change waits for the reset before it.
 * Reading throws once the stream is lost or silent, or the tab is hidden.
 * @type {(url: string, signal: AbortSignal) => ReadableStreamDefaultReader}
 */
function openStream(url, signal) {
  const source = new EventSource(url);

  return new ReadableStream({
    start(queue) {
      const fail = () => {
        source.close();
        queue.error(new Error("the stream is lost"));
      };
      source.addEventListener("error", fail);
      signal.addEventListener("abort", fail);
      // Over plain HTTP a browser opens only six connections, so a hidden tab gives up its own.
      document.addEventListener("visibilitychange", fail, { signal });
      if (document.hidden || signal.aborted) fail();

      let silence = setTimeout(fail, SILENCE_MS);
      for (const type of ["reset", "change", "beat"]) {
        source.addEventListener(type, ({ data }) => {
          clearTimeout(silence);
          silence = setTimeout(fail, SILENCE_MS);
          queue.enqueue({ ...JSON.parse(data), type });
        });
      }
    },
  }).getReader();
}
