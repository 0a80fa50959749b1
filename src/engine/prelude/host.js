// Installs the globals, and calls the app for the engine's event loop.

import { Blob, File } from "./blob.js";
import { structuredClone } from "./clone.js";
import { console } from "./console.js";
import { Context, Device, RingfortError } from "./context.js";
import { crypto } from "./crypto.js";
import "./builtins.js";
import { Date } from "./date.js";
import { AbortController, AbortSignal, CustomEvent, Event, EventTarget } from "./events.js";
import { checkExports, runExport } from "./exports.js";
import { FormData } from "./form.js";
import { Headers } from "./headers.js";
import { Intl } from "./intl.js";
import { CryptoKey } from "./keys.js";
import { native } from "./native.js";
import { Request, incomingRequest } from "./request.js";
import { Response, responseParts } from "./response.js";
import * as served from "./served.js";
import { runTest, testNames } from "./testing.js";
import { TextDecoder, TextEncoder } from "./text.js";
import { clearTimeout, setTimeout } from "./timers.js";
import { URL, URLSearchParams } from "./url.js";

export { setSecrets } from "./context.js";
export { moveClock } from "./date.js";
export { reply } from "./lanes.js";
export { fire } from "./timers.js";

/** @typedef {{ fetch(request: Request, ctx: Context): unknown }} Handler */

/** @type {Handler} */
let handler;
/** @type {import("./context.js").About} */
let about;
/** @type {Record<string, unknown>} */
let named;
/** @type {WeakMap<object, number>} */
const rejections = new WeakMap();

/**
 * Reports a rejection that has no handler by the end of its turn.
 * @param {object} promise
 * @param {unknown} reason
 * @param {boolean} isHandled
 */
function trackRejection(promise, reason, isHandled) {
  if (isHandled) clearTimeout(rejections.get(promise) ?? 0);
  else
    rejections.set(
      promise,
      setTimeout(() => {
        native.noteUnhandled(reason);
      }),
    );
}

Object.defineProperty(globalThis, "__ringfortRejection", { value: trackRejection });
const classes = {
  AbortController,
  AbortSignal,
  Blob,
  CryptoKey,
  CustomEvent,
  Event,
  EventTarget,
  File,
  FormData,
  Headers,
  Request,
  Response,
  TextDecoder,
  TextEncoder,
  URL,
  URLSearchParams,
};
// Libraries and `structuredClone` tell these from plain objects by the tag.
for (const { name, prototype } of Object.values(classes)) {
  Object.defineProperty(prototype, Symbol.toStringTag, { value: name, configurable: true });
}
// QuickJS counts its own `timeOrigin` from the start of the machine.
const now = performance.now.bind(performance);
Object.assign(globalThis, { performance: { now, timeOrigin: globalThis.Date.now() - now() } });

Object.assign(globalThis, classes, {
  Date,
  Intl,
  RingfortError,
  clearTimeout,
  console,
  crypto,
  self: globalThis,
  setTimeout,
  structuredClone,
});

/**
 * @param {number} call
 * @param {Promise<unknown>} evaluated
 * @param {{ default?: Handler }} exports
 * @param {string} json
 * @returns {Promise<void>}
 */
export async function start(call, evaluated, exports, json) {
  try {
    await evaluated;
    about = /** @type {typeof about} */ (JSON.parse(json));
    named = exports;
    if (about.is_test) return native.respond(call, 200, "", JSON.stringify(testNames(exports.default)));

    const methods = checkExports(exports, about);
    const found =
      exports.default ??
      (methods.length + about.jobs.length > 0 ? { fetch: () => new Response(null, { status: 404 }) } : undefined);
    if (typeof found?.fetch !== "function")
      throw new TypeError("the default export needs a method fetch(request, ctx)");
    handler = found;
    native.respond(call, 200, "", JSON.stringify(methods));
  } catch (error) {
    native.fail(call, error);
  }
}

/**
 * @param {number} call
 * @param {string} method
 * @param {string} url
 * @param {string} headers
 * @param {Bytes} body
 * @param {string | undefined} fleet
 * @param {string} id
 * @param {string} identity
 * @returns {Promise<void>}
 */
export async function fetch(call, method, url, headers, body, fleet, id, identity) {
  try {
    const ctx =
      fleet === undefined
        ? new Context(call, about, null, identity ? /** @type {object} */ (JSON.parse(identity)) : undefined)
        : new Context(call, about, new Device(fleet, id, identity));
    const response = await handler.fetch(incomingRequest(method, url, headers, body), ctx);
    if (!(response instanceof Response) || response.status < 200) throw new TypeError("fetch must return a Response");
    if (served.makers.has(ctx)) served.checkCopy(response);
    const parts = responseParts(response);
    native.respond(call, parts[0], parts[1], typeof parts[2] === "function" ? await parts[2]() : parts[2]);
  } catch (error) {
    native.fail(call, error);
  }
}

/**
 * @param {number} call
 * @param {string} json
 * @returns {Promise<void>}
 */
export async function invoke(call, json) {
  try {
    const ctx = new Context(call, about, null);
    native.respond(
      call,
      200,
      "",
      await (about.is_test ? runTest(named.default, json, ctx, about) : runExport(named, json, ctx, about)),
    );
  } catch (error) {
    // Nobody else sees why a job or a timer has to try again.
    if (error instanceof RingfortError && error.status > 500) console.warn(error.message);
    native.fail(call, error);
  }
}
