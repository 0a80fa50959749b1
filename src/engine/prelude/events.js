// `EventTarget` and `AbortController`. No target has a parent, so events neither bubble nor capture.

import { native } from "./native.js";
import { isObject } from "./text.js";
import { setTimeout } from "./timers.js";

/** @typedef {((event: Event) => unknown) | { handleEvent(event: Event): unknown }} Callback */
/** @typedef {{ capture?: unknown, once?: unknown, signal?: AbortSignal }} ListenerOptions */
/** @typedef {{ type: string, callback: Callback, capture: boolean, once: boolean }} Listener */
/** @typedef {{ bubbles?: unknown, cancelable?: unknown, composed?: unknown, detail?: unknown }} EventInit */
/** @typedef {{ target: EventTarget | null, isActive: boolean, isStopped: boolean, isTrusted: boolean }} Dispatch */

/** @type {(event: Event) => Dispatch} */
let dispatchOf;

export class Event {
  #type;
  #init;
  #timeStamp = performance.now();
  #isPrevented = false;
  #cancelBubble = false;
  /** @type {Dispatch} */
  #dispatch = { target: null, isActive: false, isStopped: false, isTrusted: false };

  static {
    dispatchOf = (event) => event.#dispatch;
  }

  /**
   * @param {unknown} type
   * @param {EventInit} [init]
   */
  constructor(type, init) {
    this.#type = `${type}`;
    this.#init = { ...init };
  }

  get type() {
    return this.#type;
  }
  get bubbles() {
    return Boolean(this.#init.bubbles);
  }
  get cancelable() {
    return Boolean(this.#init.cancelable);
  }
  get composed() {
    return Boolean(this.#init.composed);
  }
  get isTrusted() {
    return this.#dispatch.isTrusted;
  }
  get timeStamp() {
    return this.#timeStamp;
  }
  get defaultPrevented() {
    return this.#isPrevented;
  }
  get cancelBubble() {
    return this.#cancelBubble;
  }
  /** @returns {EventTarget | null} */
  get target() {
    return this.#dispatch.target;
  }
  get currentTarget() {
    return this.#dispatch.isActive ? this.target : null;
  }
  get eventPhase() {
    return this.#dispatch.isActive ? 2 : 0;
  }

  composedPath() {
    return this.#dispatch.isActive ? [this.target] : [];
  }
  preventDefault() {
    this.#isPrevented = this.cancelable;
  }
  stopPropagation() {
    this.#cancelBubble = true;
  }
  stopImmediatePropagation() {
    this.#dispatch.isStopped = true;
  }
}

export class CustomEvent extends Event {
  #detail;

  /**
   * @param {unknown} type
   * @param {EventInit} [init]
   */
  constructor(type, init) {
    super(type, init);
    this.#detail = init?.detail ?? null;
  }

  get detail() {
    return this.#detail;
  }
}

/** @type {(options?: ListenerOptions | boolean) => ListenerOptions} */
const optionsOf = (options) => (isObject(options) ? options : { capture: options });

export class EventTarget {
  /** @type {Set<Listener>} */
  #listeners = new Set();

  /** @type {(type: unknown, callback: Callback, capture: unknown) => Listener | undefined} */
  #find(type, callback, capture) {
    return this.#listeners
      .values()
      .find((it) => it.callback === callback && it.type === `${type}` && it.capture === Boolean(capture));
  }

  /** @type {(type: unknown, callback: Callback | null, options?: ListenerOptions | boolean) => void} */
  addEventListener(type, callback, options) {
    if (callback === null || callback === undefined) return;
    if (!isObject(callback)) throw new TypeError("a listener must be a function or an object");
    const { capture, once, signal } = optionsOf(options);
    if (signal?.aborted || this.#find(type, callback, capture)) return;

    const listener = { type: `${type}`, callback, capture: Boolean(capture), once: Boolean(once) };
    this.#listeners.add(listener);
    signal?.addEventListener("abort", () => this.#listeners.delete(listener));
  }

  /** @type {(type: unknown, callback: Callback, options?: ListenerOptions | boolean) => void} */
  removeEventListener(type, callback, options) {
    const listener = this.#find(type, callback, optionsOf(options).capture);
    if (listener) this.#listeners.delete(listener);
  }

  /** @type {(event: Event) => boolean} */
  dispatchEvent(event) {
    if (!(event instanceof Event)) throw new TypeError("dispatchEvent needs an Event");
    const dispatch = dispatchOf(event);
    if (dispatch.isActive) throw new DOMException("the event is being dispatched", "InvalidStateError");
    Object.assign(dispatch, { target: this, isActive: true });

    for (const listener of [...this.#listeners]) {
      if (dispatch.isStopped || listener.type !== event.type || !this.#listeners.has(listener)) continue;
      if (listener.once) this.#listeners.delete(listener);

      try {
        if (typeof listener.callback === "function") listener.callback.call(this, event);
        else listener.callback.handleEvent(event);
      } catch (error) {
        native.noteUnhandled(error);
      }
    }

    dispatch.isActive = false;
    return !event.defaultPrevented;
  }
}

const INTERNAL = Symbol();
/** @type {(signal: AbortSignal, reason: unknown) => AbortSignal} */
let abort;

export class AbortSignal extends EventTarget {
  /** @type {unknown} Undefined until it is aborted. */
  #reason;
  /** @type {((event: Event) => unknown) | null | undefined} */
  #onabort;
  /** @type {Set<AbortSignal>} Those of `any`, which follow after this signal's own listeners. */
  #dependents = new Set();

  static {
    abort = (signal, reason = new DOMException("This operation was aborted", "AbortError")) => {
      if (signal.aborted) return signal;
      signal.#reason = reason;

      const event = new Event("abort");
      dispatchOf(event).isTrusted = true;
      signal.dispatchEvent(event);
      for (const dependent of signal.#dependents) abort(dependent, reason);
      return signal;
    };
  }

  /** @param {symbol} key */
  constructor(key) {
    if (key !== INTERNAL) throw new TypeError("only an AbortController makes an AbortSignal");
    super();
  }

  /** @type {(reason?: unknown) => AbortSignal} */
  static abort(reason) {
    return abort(new AbortSignal(INTERNAL), reason);
  }

  /** @type {(ms: number) => AbortSignal} */
  static timeout(ms) {
    if (typeof ms !== "number" || !(ms >= 0)) throw new TypeError("AbortSignal.timeout needs milliseconds");
    const signal = new AbortSignal(INTERNAL);
    setTimeout(() => abort(signal, new DOMException("The operation was aborted due to timeout", "TimeoutError")), ms);
    return signal;
  }

  /** @type {(sources: Iterable<AbortSignal>) => AbortSignal} */
  static any(sources) {
    const signal = new AbortSignal(INTERNAL);
    for (const source of sources) {
      if (source.aborted) return abort(signal, source.reason);
      source.#dependents.add(signal);
      signal.addEventListener("abort", () => source.#dependents.delete(signal));
    }
    return signal;
  }

  get aborted() {
    return this.#reason !== undefined;
  }
  get reason() {
    return this.#reason;
  }
  get onabort() {
    return this.#onabort ?? null;
  }
  set onabort(handler) {
    if (this.#onabort === undefined) this.addEventListener("abort", (event) => this.#onabort?.(event));
    this.#onabort = handler ?? null;
  }

  throwIfAborted() {
    if (this.aborted) throw this.#reason;
  }
}

export class AbortController {
  #signal = new AbortSignal(INTERNAL);

  get signal() {
    return this.#signal;
  }

  /** @param {unknown} [reason] */
  abort(reason) {
    abort(this.#signal, reason);
  }
}
