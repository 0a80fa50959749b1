// Shows the latest reading of each sensor, and follows the changes.

/** @typedef {{ key: string, value?: { celsius: number, at: string } }} Entry */

const state = /** @type {HTMLElement} */ (document.querySelector("#state"));
const list = /** @type {HTMLElement} */ (document.querySelector("#sensors"));
/** @type {Map<string, HTMLElement>} */
const items = new Map();
// Three beats. A frozen machine closes no connection, so nothing else shows it.
const SILENCE_MS = 15_000;

/** @param {Entry} entry */
function show({ key, value }) {
  const item = items.get(key) ?? list.appendChild(document.createElement("li"));
  items.set(key, item);
  item.hidden = !value;
  item.textContent = value ? `${key}: ${value.celsius} °C at ${new Date(value.at).toLocaleTimeString()}` : "";
}

async function load() {
  items.clear();
  list.replaceChildren();

  for (let query = ""; ;) {
    const response = await fetch(`/app/latest${query}`);
    // A reload leads to the sign-in.
    if (response.status === 401) location.reload();
    if (!response.ok) throw new Error(`status ${response.status}`);

    /** @type {{ entries: Entry[], next: string | null }} */
    const { entries, next } = await response.json();
    entries.forEach(show);
    if (next === null) return;
    query = `?after=${encodeURIComponent(next)}`;
  }
}

/** @returns {Promise<void>} Rejects when the stream is lost or silent. */
function follow() {
  const events = new EventSource("/app/live");

  const lost = new Promise((_never, reject) => {
    let silence = setTimeout(reject, SILENCE_MS);
    events.addEventListener("beat", () => {
      clearTimeout(silence);
      silence = setTimeout(reject, SILENCE_MS);
    });

    // A change waits for the list that it updates.
    let shown = Promise.resolve();
    events.addEventListener("reset", () => (shown = shown.then(load).catch(reject)));
    events.addEventListener("change", ({ data }) => (shown = shown.then(() => show(JSON.parse(data)))));
    events.addEventListener("open", () => (state.textContent = "Live. Each reading appears as it arrives."));
    events.addEventListener("error", () => {
      state.textContent = "Connecting…";
      // The browser reconnects by itself, but gives up after a refusal.
      if (events.readyState === EventSource.CLOSED) shown.then(load).then(reject, reject);
    });
  });
  return lost.finally(() => events.close());
}

async function run() {
  for (;;) {
    await follow().catch(() => (state.textContent = "Connecting…"));
    await new Promise((resolve) => setTimeout(resolve, 1000 + 4000 * Math.random()));
  }
}

run();
