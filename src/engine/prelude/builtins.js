// Built-in functions whose results the language leaves open, with those of V8. Code that was tested in Node relies on them.

const { cbrt, round } = Math;

/** @type {(target: object, name: string, value: (this: unknown, first: never) => unknown) => void} */
function replace(target, name, value) {
  Object.defineProperty(value, "name", { value: name });
  Object.defineProperty(target, name, { value, writable: true, configurable: true });
}

replace(Math, "cbrt", (/** @type {number} */ value) => {
  const number = +value;
  const root = cbrt(number);
  const whole = round(root);
  return whole * whole * whole === number ? whole : root;
});

// V8 asks only whether a later element is less than an earlier one, and QuickJS whether an earlier one is greater.
// So `a < b ? -1 : 0` would sort nothing.
for (const prototype of [Array.prototype, Object.getPrototypeOf(Uint8Array.prototype)]) {
  for (const name of ["sort", "toSorted"]) {
    const builtin = prototype[name];
    replace(prototype, name, function (/** @type {((a: unknown, b: unknown) => number) | undefined} */ compare) {
      if (typeof compare !== "function") return builtin.call(this, compare);
      return builtin.call(
        this,
        (/** @type {unknown} */ a, /** @type {unknown} */ b) => +compare(a, b) || -compare(b, a),
      );
    });
  }
}
