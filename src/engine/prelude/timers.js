// `setTimeout` and `clearTimeout`. A timer that is longer than a call's time limit never fires.

import { native } from "./native.js";

/** @type {Map<number, () => void>} */
const timers = new Map();

/**
 * @param {(...values: unknown[]) => void} callback
 * @param {unknown} ms
 * @param {unknown[]} values
 * @returns {number}
 */
export function setTimeout(callback, ms = 0, ...values) {
  if (typeof callback !== "function") throw new TypeError("setTimeout needs a function");
  const timer = native.setTimer(Number(ms));
  if (timer !== undefined) timers.set(timer, callback.bind(undefined, ...values));
  return timer ?? 1;
}

/** @param {number} timer */
export function clearTimeout(timer) {
  if (timers.delete(timer)) native.clearTimer(timer);
}

/** @param {number} timer */
export function fire(timer) {
  const callback = timers.get(timer);
  timers.delete(timer);
  callback?.();
}
