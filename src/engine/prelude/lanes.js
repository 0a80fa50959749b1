// Limits the nested requests that are open at once. Each kind has a lane, and the devices in a lane take turns.

import { native } from "./native.js";
import { incomingResponse } from "./response.js";

/** @typedef {{ resolve: (response: import("./response.js").Response) => void, reject: (error: unknown) => void, send: () => boolean }} Nested */
/** @typedef {{ sender: number | undefined, open: number, waiting: Map<number, Nested> }} Share The requests of one device or token. */

/** The part of a lane that one sender may fill. Its replies can wait for their turn, and the rest keeps the others going. */
const SHARE = 0.75;

/** @type {Map<number, { nested: Nested, lane: Lane, share: Share }>} */
const sent = new Map();

export class Lane {
  #size;
  #open = 0;
  /** @type {Map<number | undefined, Share>} */
  #shares = new Map();
  /** @type {Set<Share>} Those that may send, in the order of their turns. */
  #ready = new Set();

  /** @param {number} size */
  constructor(size) {
    this.#size = size;
  }

  /** @type {(call: number, number: number, nested: Nested) => void} */
  add(call, number, nested) {
    const sender = native.senderOf(call);
    const share = this.#shares.get(sender) ?? { sender, open: 0, waiting: new Map() };
    this.#shares.set(sender, share);

    // Below the limit of one sender no request waits, so this one passes none.
    if (this.#open < this.#size * SHARE) this.#send(share, number, nested);
    else share.waiting.set(number, nested);
    this.#schedule(share);
    this.#sendReady();
  }

  /** @type {(number: number) => void} Drops a request that has not been sent. */
  cancel(number) {
    for (const share of this.#shares.values()) share.waiting.delete(number);
  }

  /** @type {(share: Share) => void} */
  release(share) {
    this.#open--;
    share.open--;
    this.#schedule(share);
    this.#sendReady();
  }

  /** @type {(share: Share) => void} */
  #schedule(share) {
    if (share.waiting.size > 0) {
      if (share.sender === undefined || share.open < this.#size * SHARE) this.#ready.add(share);
    } else if (share.open === 0) {
      this.#ready.delete(share);
      this.#shares.delete(share.sender);
    }
  }

  #sendReady() {
    // An iterator is costly even for an empty set.
    if (this.#ready.size === 0) return;

    for (const share of this.#ready) {
      if (this.#open === this.#size) return;
      this.#ready.delete(share);

      const [first] = share.waiting;
      if (first) this.#send(share, first[0], first[1]);
      this.#schedule(share);
    }
  }

  /** @type {(share: Share, number: number, nested: Nested) => void} */
  #send(share, number, nested) {
    share.waiting.delete(number);
    try {
      if (!nested.send()) throw new TypeError("the call of this ctx has ended; await its work before you answer");
      sent.set(number, { nested, lane: this, share });
      this.#open++;
      share.open++;
    } catch (error) {
      nested.reject(error);
    }
  }
}

/**
 * @param {number} number
 * @param {number | undefined} status Undefined if its call has broken a limit.
 * @param {string} headers
 * @param {Bytes} body
 */
export function reply(number, status, headers, body) {
  const request = sent.get(number);
  if (!request) return;

  if (status !== undefined) request.nested.resolve(incomingResponse(status, headers, body));
  sent.delete(number);
  request.lane.release(request.share);
}
