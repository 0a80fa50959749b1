// Checks the app's named exports against its manifest, and runs them.

import { toJson, valueOfText } from "./context.js";
import { systemNow } from "./date.js";
import { runMethod } from "./object.js";
import { Response } from "./response.js";

/** @typedef {import("./context.js").About} About */
/** @typedef {import("./context.js").Context} Context */
/** @typedef {import("./object.js").Class} Class */
/** @typedef {{ export: string, is_task: boolean, input: unknown }} Job */
/** @typedef {{ export: string, start_by: number, job: { content_type: string, value?: unknown, text?: string, value_b64?: string } }} QueuedJob */

/**
 * Gives `Class.method` for all that can be called.
 * @param {Record<string, unknown>} exports
 * @param {About} about
 * @returns {string[]}
 */
export function checkExports(exports, about) {
  for (const name of about.jobs) {
    if (typeof exports[name] !== "function")
      throw new TypeError(`app.toml names app:${name}, so the code needs \`export function ${name}\``);
  }
  return Object.entries(about.classes).flatMap(([name, format]) => {
    const methods = /** @type {Class | undefined} */ (exports[name]);
    if (methods?.constructor !== Object)
      throw new TypeError(`app.toml names objects.${name}, so the code needs \`export const ${name} = { … }\``);
    if (format > 1 && typeof methods.migrate !== "function")
      throw new TypeError(`${name} has a format above 1, so it needs migrate(state, from)`);
    if (typeof methods.initial === "function")
      throw new TypeError(`${name}.initial must be the first state, not a function`);
    toJson(methods.initial);
    return Object.keys(methods)
      .filter((key) => typeof methods[key] === "function" && key !== "migrate")
      .map((key) => `${name}.${key}`);
  });
}

/**
 * @param {Record<string, unknown>} exports
 * @param {string} json
 * @param {Context} ctx
 * @param {About} about
 * @returns {Promise<string>}
 */
export function runExport(exports, json, ctx, about) {
  const call = /** @type {Job | QueuedJob | Parameters<typeof runMethod>[1]} */ (JSON.parse(json));
  if ("class" in call) return runMethod(/** @type {Class} */ (exports[call.class]), call, ctx, about);
  return runFunction(/** @type {Class[string]} */ (exports[call.export]), call, ctx);
}

/**
 * Runs the export of a worker, a task or a consumer.
 * @param {Class[string]} run
 * @param {Job | QueuedJob} call
 * @param {Context} ctx
 * @returns {Promise<string>}
 */
async function runFunction(run, call, ctx) {
  if ("job" in call) {
    if (systemNow() >= call.start_by) return "late";
    const { text, value_b64: bytes, ...job } = call.job;
    if (!("value" in job))
      job.value = bytes === undefined ? valueOfText(job.content_type, text ?? "") : Uint8Array.fromBase64(bytes);
    const answer = await run(job, ctx);
    // `return ctx.fetch(…)` must not take a refusal for success.
    if (answer instanceof Response && !answer.ok)
      throw new Error(`the export returned a Response with status ${String(answer.status)}`);
    return "";
  }
  const result = await run(call.input, ctx);
  if (call.is_task) return typeof result === "string" || typeof result === "number" ? JSON.stringify(result) : "";
  if (result === undefined || result === null) return "";
  // A failed Response or a bare list of refusals must not confirm the events.
  const { refused } = /** @type {{ refused?: unknown }} */ (result);
  if (!Array.isArray(refused)) throw new TypeError("a consumer must return nothing, or { refused: [{ id, why }] }");
  return JSON.stringify({ refused });
}
