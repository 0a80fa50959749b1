// Seeded inputs for the cases that `compare.js` runs both in Ringfort and in Node.

/** @typedef {any} Any The cases pass wrong types on purpose. */
/** @typedef {Record<string, { draw: () => unknown[], run: (...input: Any[]) => unknown }>} Kinds */

let state = 0;

/** @param {number} seed */
export function reseed(seed) {
  state = Math.imul(seed, 0x9e3779b1);
}

/** @type {(limit: number) => number} */
export function below(limit) {
  state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
  return Math.floor((state / 2 ** 32) * limit);
}

/** @type {(choices: unknown[]) => Any} */
export const pick = (choices) => choices[below(choices.length)];
/** @type {(usual: unknown[], rare: unknown[]) => Any} */
export const mostly = (usual, rare) => pick(below(10) ? usual : rare);
/** @type {<T>(most: number, make: () => T) => T[]} */
export const some = (most, make) => Array.from({ length: below(most + 1) }, make);
/** @type {(pieces: string[]) => string} */
export const joined = (pieces) => some(6, () => pick(pieces)).join("");
export const flag = () => below(2) === 0;

/** @type {(run: () => unknown) => Promise<unknown>} */
export async function outcome(run) {
  try {
    const result = await run();
    return result instanceof ArrayBuffer ? { buffer: [...new Uint8Array(result)] } : result;
  } catch (error) {
    const { name, message } = /** @type {Error} */ (error);
    return message.startsWith("Ringfort lacks") && !(error instanceof DOMException)
      ? "refused"
      : { threw: name, isDomException: error instanceof DOMException };
  }
}
