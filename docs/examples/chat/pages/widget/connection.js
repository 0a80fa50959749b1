// Follows one room through one stream, and delivers each message once and in order. After a failure it tries the next machine.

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

/** A response that a repeat would not change. */
export class Refusal extends Error {
  /** @param {{ code?: string, detail?: string }} problem */
  constructor({ code, detail }) {
    super(detail ?? "The request was refused.");
    this.code = code;
  }
}

/** @type {(url: string, options?: RequestInit) => Promise<any>} */
export async function fetchJson(url, options) {
  const response = await fetch(url, options);
  if (response.ok) return response.json();

  // The session has ended, and a reload leads to the sign-in.
  if (response.status === 401) location.reload();
  if (response.status >= 500 || [408, 429].includes(response.status)) throw new Error("The chat is busy. Try again.");
  throw new Refusal(await response.json().catch(() => ({})));
}

export class Connection {
  #bases;
  #credentials;
  #listener;
  #attempts = 0;
  /** Ends the stream and the requests at the present machine. */
  #attempt = new AbortController();
  #isClosed = false;

  /** The messages from `first` to just before `next` are delivered. Both are 0 until the room is known. */
  #first = 0;
  #next = 0;
  /** @type {Map<number, Chat.Message>} Messages that have overtaken an earlier one. */
  #early = new Map();
  /** @type {Set<string>} */
  #unconfirmed = new Set();
  #outbox = Promise.resolve();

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

  async run() {
    while (!this.#isClosed) {
      this.#listener.status("Connecting…");
      const error = await this.#follow().catch((error) => error);
      if (["not_member", "bad_pass"].includes(error.code)) {
        this.close();
        this.#listener.ended(
          error.code === "not_member" && this.#next ? "You were removed from this room." : error.message,
        );
        return;
      }

      this.#attempt.abort();
      this.#attempt = new AbortController();
      this.#attempts += 1;
      await pause();
    }
  }

  close() {
    this.#isClosed = true;
    this.#attempt.abort();
  }

  /** @type {(action: string, query?: Record<string, string>) => string} */
  url(action, query) {
    const base = this.#bases[this.#attempts % this.#bases.length];
    return `${base}/${action}?${new URLSearchParams({ ...query, ...this.#credentials })}`;
  }

  /** @type {(method: string, action: string, query?: Record<string, string>, body?: object) => Promise<any>} */
  request(method, action, query, body) {
    const isUpload = body instanceof File;
    const timeout = AbortSignal.timeout(isUpload ? UPLOAD_TIMEOUT_MS : SILENCE_MS);
    const signal = AbortSignal.any([this.#attempt.signal, timeout]);
    return fetchJson(this.url(action, query), { method, signal, body: isUpload ? body : JSON.stringify(body) });
  }

  /**
   * Sends after all earlier messages, and repeats until the room has taken or refused it.
   * @param {string | File} content
   */
  send(content) {
    const sent = this.#outbox.then(() => this.#post(content));
    this.#outbox = sent.catch(() => {});
    return sent;
  }

  /** Returns some messages before the first delivered one. */
  async earlier() {
    const from = Math.max(1, this.#first - HISTORY_STEP);
    const messages = (await this.#history(from)).filter(({ number }) => number < this.#first);
    this.#first = Math.min(this.#first, from);
    return messages;
  }

  /** @param {string | File} content */
  async #post(content) {
    // `randomUUID` is missing on a page without HTTPS.
    const id = crypto.getRandomValues(new Uint32Array(4)).join("-");
    this.#unconfirmed.add(id);

    for (let isResend = false; !this.#isClosed; isResend = true) {
      try {
        // The room remembers an id for minutes, but this computer may have slept for hours.
        if (isResend && this.#next) await this.#catchUp(Infinity);
        if (!this.#unconfirmed.has(id)) return;

        if (content instanceof File) await this.request("POST", "attachments", { id, name: content.name }, content);
        else await this.request("POST", "messages", {}, { id, text: content });
        return;
      } catch (error) {
        if (error instanceof Refusal) throw error;
        await pause();
      }
    }
    throw new Error("The room is closed.");
  }

  /** Throws when the stream is lost or out of date. */
  async #follow() {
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
    const events = openStream(this.url("live", { epoch: String(epoch) }), this.#attempt.signal);
    for (;;) {
      const { type, key, value, presence, deleted } = (await events.read()).value;

      if (type === "reset") {
        renewPresence();
        await refresh();
        online = new Set(await this.request("GET", "online"));
        this.#listener.status("Connected");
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
      for (const message of await this.#history(from)) this.#receive(message);
      if (this.#next === from) return;
    }
  }

  /** @type {(from: number) => Promise<Chat.Message[]>} */
  #history(from) {
    return this.request("GET", "messages", { from: String(from) });
  }

  /** @param {Chat.Message} message */
  #receive(message) {
    this.#unconfirmed.delete(message.id);
    if (message.number >= this.#next) this.#early.set(message.number, message);

    for (let due; (due = this.#early.get(this.#next)); this.#next += 1) {
      this.#early.delete(this.#next);
      this.#listener.message(due);
    }
  }
}

/**
 * Queues the events, so that a change waits for the reset before it. Reading throws once the stream is lost or silent.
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

/** Random, so that the pages of a lost machine do not return together. */
function pause() {
  return new Promise((resolve) => setTimeout(resolve, 250 + 1000 * Math.random()));
}
