// Keeps typed text in the tab, through a reload and a new sign-in. A browser may refuse that, and the chat works without it.

/** @type {(key: string) => any} */
export function load(key) {
  try {
    return JSON.parse(sessionStorage.getItem(key) ?? "null");
  } catch {
    return null;
  }
}

/** @type {(key: string, value: unknown) => void} */
export function save(key, value) {
  try {
    sessionStorage.setItem(key, JSON.stringify(value));
  } catch (error) {
    console.warn("a reload will lose unsent text", error);
  }
}

export function clear() {
  try {
    sessionStorage.clear();
  } catch {
    // Then nothing was stored either.
  }
}
