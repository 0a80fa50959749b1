// Shows the latest reading of each sensor, and follows the changes.

/** @typedef {{ key: string, value?: { celsius: number, at: string }, expires?: string, expires_in_ms?: number }} Entry */

// Two beats are missing by then. A frozen machine closes no connection, so nothing else shows it.
const SILENCE_MS = 12_000;

const state = /** @type {HTMLElement} */ (document.querySelector("#state"));
const list = /** @type {HTMLElement} */ (document.querySelector("#sensors"));
/** @type {Map<string, { item: HTMLElement, reading: Node, expiresAt: number }>} */
const rows = new Map();
let connection = new AbortController();
let timer = 0;
let updatedAt = "";
// Expiries are in the cluster's time, and this computer's clock may be wrong.
let clockOffsetMs = 0;

function connect() {
  disconnect();
  // Over plain HTTP a browser opens only six connections, so a hidden tab gives up its own.
  if (document.hidden) return;

  connection = new AbortController();
  const { signal } = connection;
  const events = new EventSource("/app/live");
  signal.addEventListener("abort", () => events.close());
  timer = setTimeout(reconnect, SILENCE_MS);

  // Each event waits for the one before, so that a change never overtakes the list.
  let queue = Promise.resolve();
  /** @param {() => unknown} step */
  function enqueue(step) {
    queue = queue.then(async () => {
      try {
        if (!signal.aborted) await step();
        if (!signal.aborted) markLive();
      } catch {
        if (!signal.aborted) reconnect();
      }
    });
  }

  events.addEventListener("reset", () => enqueue(() => load(signal)));
  events.addEventListener("change", ({ data }) => enqueue(() => show(JSON.parse(data))));
  events.addEventListener("beat", () => enqueue(() => {}));
  events.addEventListener("error", async () => {
    reconnect();
    // A stream hides the status of a refusal. If the session has ended, a reload leads to the sign-in.
    const response = await fetch("/app/latest", { signal: AbortSignal.timeout(SILENCE_MS) }).catch(() => null);
    if (response?.status === 401) location.reload();
  });
}

function disconnect() {
  connection.abort();
  clearTimeout(timer);
  setText(state, updatedAt ? `Not updated since ${updatedAt}. Connecting…` : "Connecting…");
}

function reconnect() {
  disconnect();
  // Random, so that the pages of a lost machine do not return together.
  timer = setTimeout(connect, 1000 + 2000 * Math.random());
}

function markLive() {
  updatedAt = new Date().toLocaleString();
  setText(state, "Live. Each reading appears as it arrives.");
  clearTimeout(timer);
  timer = setTimeout(reconnect, SILENCE_MS);
}

/** @param {AbortSignal} signal */
async function load(signal) {
  const gone = new Set(rows.keys());

  for (let after = ""; after !== null;) {
    const response = await fetch(`/app/latest?after=${encodeURIComponent(after)}`, { signal });
    if (!response.ok) throw new Error(`status ${response.status}`);
    clockOffsetMs = Date.parse(response.headers.get("date") ?? "") - Date.now() || 0;

    const { keys, next } = await response.json();
    for (const entry of keys) {
      show(entry);
      gone.delete(entry.key);
    }
    after = next;
  }

  gone.forEach(remove);
}

/** @param {Entry} entry A listed key has `expires_in_ms`, and a change has `expires`. */
function show({ key, value, expires, expires_in_ms = Infinity }) {
  if (!value) return remove(key);

  const { item, reading } = rows.get(key) ?? createRow(key);
  const expiresAt = expires ? Date.parse(expires) - clockOffsetMs : Date.now() + expires_in_ms;
  rows.set(key, { item, reading, expiresAt });
  setText(reading, `${value.celsius} °C at ${new Date(value.at).toLocaleString()}`);
}

/** @param {string} key */
function createRow(key) {
  const item = list.appendChild(document.createElement("li"));
  const reading = new Text();
  item.append(`${key}: `, reading);
  return { item, reading };
}

/** @param {string} key */
function remove(key) {
  rows.get(key)?.item.remove();
  rows.delete(key);
}

/** If `latest` has a TTL, its values expire without an event. */
function removeExpired() {
  for (const [key, { expiresAt }] of rows) if (expiresAt <= Date.now()) remove(key);
}

/**
 * Writing the same text again would end the reader's selection.
 * @type {(node: Node, text: string) => void}
 */
function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

document.addEventListener("visibilitychange", connect);
setInterval(removeExpired, 1000);
connect();
