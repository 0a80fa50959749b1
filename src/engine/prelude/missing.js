// Errors that name what the runtime lacks. Their texts are fixed, so that crash reports may keep them.

import { native } from "./native.js";

// QuickJS does not keep the last match, so these would be undefined.
for (const name of [
  ...Array.from("123456789_&+`'", (sign) => `$${sign}`),
  "input",
  "lastMatch",
  "lastParen",
  "leftContext",
  "rightContext",
]) {
  const get = () => {
    throw new TypeError("Ringfort lacks RegExp.$1 and its relatives; use the result of exec or match");
  };
  Object.defineProperty(RegExp, name, { get, configurable: true });
}

/**
 * A function that throws, and that `typeof` and `if` take for undefined. So libraries still choose their fallback.
 * @param {string} message
 * @returns {PropertyDescriptor}
 */
export function missingMember(message) {
  const value = function () {
    throw new TypeError(message);
  };
  native.makeUndetectable(value);
  return { value, writable: true, configurable: true };
}

/**
 * Refuses options that would change the result, and that are not implemented.
 * @param {Record<string, unknown>} options
 * @param {Record<string, unknown>} defaults
 */
export function refuseOptions(options, defaults) {
  for (const [name, value] of Object.entries(defaults)) {
    if (options[name] !== undefined && options[name] !== value)
      throw new RangeError(`Ringfort lacks the option ${name}: ${options[name]}`);
  }
}
