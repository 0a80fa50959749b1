// Lists the unsent messages, and repeats each until the room has taken or refused it, or its sender cancels it.

import { element, setText } from "./dom.js";
import { pause, Refusal } from "./network.js";
import * as storage from "./storage.js";

/**
 * @typedef {object} Unsent
 * @property {string} id The same in each try.
 * @property {string} text The name, if it is a file.
 * @property {boolean} isFile
 * @property {number} [from] Set by the first try. If the room has taken the message, it has this number or a later one.
 */

// The room has not refused the message itself, so it waits in this tab for its sender.
const KEPT_CODES = ["other_user", "closed"];

export class Outbox {
  #list;
  #connection;
  #storageKey;
  /** @type {Set<Unsent>} */
  #unsent = new Set();
  /** Each keeps its order, but no text waits for an upload. */
  #queues = { texts: Promise.resolve(), files: Promise.resolve() };

  /**
   * @param {HTMLElement} list
   * @param {import("./connection.js").Connection} connection
   * @param {string} storageKey
   */
  constructor(list, connection, storageKey) {
    this.#list = list;
    this.#connection = connection;
    this.#storageKey = storageKey;
  }

  /** Sends what the page before a reload has left. */
  resume() {
    for (const message of storage.load(this.#storageKey) ?? []) this.#send(message);
  }

  /** @type {(text: string, bytes?: ArrayBuffer) => void} */
  add(text, bytes) {
    // `randomUUID` is missing on a page without HTTPS.
    const id = crypto.getRandomValues(new Uint32Array(4)).join("-");
    this.#send({ id, text, isFile: Boolean(bytes) }, bytes);
  }

  /** @type {(message: Unsent, bytes?: ArrayBuffer) => Promise<void>} */
  async #send(message, bytes) {
    this.#unsent.add(message);
    this.#save();

    const cancellation = new AbortController();
    const remove = () => {
      cancellation.abort();
      item.remove();
      this.#forget(message);
    };
    const label = element("span", {}, `Sending: ${message.text}`);
    const button = element("button", { onclick: remove }, "Cancel");
    const item = this.#list.appendChild(element("li", {}, label, button));
    this.#list.scrollTop = this.#list.scrollHeight;

    const queue = message.isFile ? "files" : "texts";
    const sent = this.#queues[queue].then(() => this.#post(message, bytes, cancellation.signal));
    this.#queues[queue] = sent.catch(() => {});

    await sent.then(remove, (/** @type {Refusal} */ refusal) => {
      const isKept = KEPT_CODES.includes(refusal.code);
      if (!isKept) this.#forget(message);

      label.role = "alert";
      setText(label, `${isKept ? "Not sent yet" : "Not sent"}: ${message.text} (${refusal.message})`);
      setText(button, isKept ? "Cancel" : "Dismiss");
    });
  }

  /**
   * Throws only a `Refusal`.
   * @type {(message: Unsent, bytes: ArrayBuffer | undefined, signal: AbortSignal) => Promise<void>}
   */
  async #post(message, bytes, signal) {
    const { id, text, isFile } = message;

    while (!signal.aborted) {
      try {
        if (await this.#isInHistory(message)) return;
        // A tab's storage is too small for files.
        if (isFile && !bytes) throw new Refusal({ detail: "The page was reloaded. Attach the file again." });

        message.from ??= await this.#connection.nextNumber();
        this.#save();

        if (isFile)
          await this.#connection.request("POST", "attachments", { query: { id, name: text }, body: bytes, signal });
        else await this.#connection.request("POST", "messages", { body: { id, text }, signal });
        return;
      } catch (error) {
        if (error instanceof Refusal) throw error;
        if (!signal.aborted) await pause();
      }
    }
  }

  /**
   * The room remembers an id for minutes, but the last try may be hours ago.
   * @param {Unsent} message
   */
  async #isInHistory(message) {
    for (let { from } = message; from;) {
      const page = await this.#connection.history(from);
      if (page.some(({ id }) => id === message.id)) return true;
      from = page.length && page[page.length - 1].number + 1;
    }
    return false;
  }

  /** @param {Unsent} message */
  #forget(message) {
    this.#unsent.delete(message);
    this.#save();
  }

  #save() {
    storage.save(this.#storageKey, [...this.#unsent]);
  }
}
