// Shows the doors of each locker, and reads them again after each event.

/** @typedef {{ parcel: string, inside: boolean } | null} Door */
/** @typedef {{ name: string, online: boolean, doors: Door[] }} Locker */

// Events within this time share one read.
const READ_EVERY_MS = 250;
const RETRY_MS = 3000;
// Three beats.
const SILENCE_MS = 15_000;

const state = /** @type {HTMLElement} */ (document.querySelector("#state"));
const list = /** @type {HTMLElement} */ (document.querySelector("#lockers"));

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** @type {(tag: string, className: string, ...children: (Node | string)[]) => HTMLElement} */
function element(tag, className, ...children) {
  const created = Object.assign(document.createElement(tag), { className });
  created.append(...children);
  return created;
}

/** @type {(door: Door, number: number) => HTMLElement} */
function renderDoor(door, number) {
  const label = element("small", "", `Door ${number}`);
  if (!door) return element("li", "", label, "free");

  const use = door.inside ? "inside" : "reserved";
  return element("li", use, label, `${use}: ${door.parcel}`);
}

/** @param {Locker} locker */
function renderLocker({ name, online, doors }) {
  const health = online ? "online" : "silent";
  const heading = element("h2", health, `${name} is ${health}`);
  return element("section", "", heading, element("ul", "", ...doors.map(renderDoor)));
}

async function load() {
  const response = await fetch("/app/lockers", { signal: AbortSignal.timeout(SILENCE_MS) });
  // A reload leads to the sign-in.
  if (response.status === 401) location.reload();
  if (!response.ok) throw new Error(`status ${response.status}`);

  list.replaceChildren(...(await response.json()).map(renderLocker));
}

/**
 * Returns when the stream is lost or silent.
 * @param {EventSource} events
 */
async function follow(events) {
  let isStale = true;
  let beatAt = performance.now();
  events.addEventListener("open", () => (state.textContent = "Live"));
  events.addEventListener("reset", () => (isStale = true));
  events.addEventListener("change", () => (isStale = true));
  events.addEventListener("beat", () => (beatAt = performance.now()));
  events.addEventListener("error", () => events.close());

  while (events.readyState !== EventSource.CLOSED && performance.now() - beatAt < SILENCE_MS) {
    if (isStale) {
      isStale = false;
      await load();
    }
    await sleep(READ_EVERY_MS);
  }
}

for (;;) {
  const events = new EventSource("/app/live");
  await follow(events).catch(console.warn);
  events.close();

  state.textContent = "Connecting…";
  await sleep(RETRY_MS);
}
