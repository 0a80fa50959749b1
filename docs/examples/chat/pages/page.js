// The page of a signed-in user: their rooms, and at /rooms/ROOM one room with its members.

import { displayName, showConversation } from "./widget/conversation.js";
import { element, setItems, setText } from "./widget/dom.js";
import { describeOutage, fetchJson, pause, Refusal, untilVisible } from "./widget/network.js";
import * as storage from "./widget/storage.js";

// The list of rooms is polled, because the page's one stream follows the open room.
const POLL_MS = 5000;
// With the pause before it, a frozen machine shows here as soon as in the room.
const TIMEOUT_MS = 7000;

const roomId = location.pathname.match(/^\/rooms\/([\w-]{1,64})$/)?.[1];
let userId = "";
/** @type {import("./widget/connection.js").Connection | undefined} */
let connection;

/** @param {string} selector */
const find = (selector) => /** @type {HTMLElement} */ (document.querySelector(selector));

/** @type {(method: string, path: string, query?: Record<string, string>) => Promise<any>} */
function request(method, path, query) {
  const search = new URLSearchParams({ ...query, ...(userId && { user: userId }) });
  return fetchJson(`${path}?${search}`, { method, signal: AbortSignal.timeout(TIMEOUT_MS) });
}

/** Keeps the list of rooms up to date, until a request is refused. */
async function followRooms() {
  let stamp = "";
  /** @type {Date | null} */
  let updatedAt = null;

  for (;;) {
    if (document.hidden) setText(find("#rooms-status"), describeOutage(updatedAt));
    await untilVisible();

    try {
      /** @type {Chat.RoomList} */
      const list = userId ? await request("GET", "/app/rooms", { stamp }) : await register();
      if (list.rooms) showRooms(list.rooms);
      stamp = list.stamp;
      updatedAt = new Date();

      setText(find("#rooms-status"), "");
      await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    } catch (error) {
      if (error instanceof Refusal) return showRefusal(error);

      setText(find("#rooms-status"), describeOutage(updatedAt));
      await pause();
    }
  }
}

async function register() {
  /** @type {Chat.Member & Chat.RoomList} */
  const user = await request("POST", "/app/me");
  userId = user.id;
  setText(find("#user"), user.name);

  if (roomId) openRoom(roomId);
  return user;
}

/** @param {Refusal} refusal */
function showRefusal(refusal) {
  connection?.close(refusal);
  find("nav").hidden = find("#user").hidden = true;
  if (!connection) setText(find("main h2"), refusal.message);
}

/** @param {string[]} ids */
function showRooms(ids) {
  /** @param {string} id */
  const link = (id) => element("a", { href: `/rooms/${id}`, ariaCurrent: id === roomId ? "page" : null }, id);
  setItems(find("#rooms"), new Map(ids.map((id) => [id, element("li", {}, link(id))])));

  // The user has been added to the room that had refused them.
  if (roomId && ids.includes(roomId) && connection?.isClosed) openRoom(roomId);
}

/** @param {string} id */
function openRoom(id) {
  document.title = `${id} · Chat`;
  setText(find("main h2"), id);
  document.querySelector(".conversation")?.remove();

  /** @type {Chat.Room | null} */
  let shown = null;
  connection = showConversation(find("main"), {
    bases: [`/app/rooms/${id}`],
    credentials: { user: userId },
    storageKey: `${id}/${userId}`,
    onRoom(room) {
      find("aside").hidden = !room;
      if (room && room !== shown) showMembers(room);
      shown = room;
    },
  });
}

/** @param {Chat.Room} room */
function showMembers({ owner, members }) {
  /** @param {Chat.Member} member */
  function render(member) {
    const name = displayName(member);
    if (userId !== owner || member.id === owner) return element("li", {}, name);

    const problem = element("p", { role: "alert" });
    const remove = async () => connection?.request("DELETE", "members", { query: { id: member.id } });
    const onclick = () => reportFailure(problem, remove);
    return element("li", {}, name, element("button", { ariaLabel: `Remove ${name}`, onclick }, "Remove"), problem);
  }

  setItems(find("#members"), new Map(members.map((member) => [member.id, render(member)])));
}

/** @type {(problem: HTMLElement, action: () => Promise<unknown>) => Promise<void>} */
async function reportFailure(problem, action) {
  setText(problem, "");
  await action().catch((error) => {
    setText(problem, error.message);
    problem.scrollIntoView({ block: "nearest" });
  });
}

/**
 * The form keeps its name until the action has succeeded.
 * @type {(selector: string, action: (name: string) => Promise<unknown>) => void}
 */
function onSubmit(selector, action) {
  const field = /** @type {HTMLInputElement} */ (find(`${selector} input`));
  let isBusy = false;

  find(selector).addEventListener("submit", async (event) => {
    event.preventDefault();
    if (isBusy) return;

    isBusy = true;
    const typed = field.value;
    await reportFailure(find(`${selector} [role="alert"]`), async () => {
      await action(typed.trim());
      if (field.value === typed) field.value = "";
    });
    isBusy = false;
  });
}

onSubmit("#create", async (name) => {
  await request("PUT", `/app/rooms/${name}`);
  location.assign(`/rooms/${name}`);
});
onSubmit("#add", async (name) => connection?.request("POST", "members", { body: { name } }));
onSubmit("#invite", async (name) => {
  const { pass } = (await connection?.request("POST", "guests", { body: { name } })) ?? {};
  find("#invitation").hidden = false;
  find("#snippet").textContent =
    `<script type="module" src="${location.origin}/widget/widget.js"></script>\n` +
    `<chat-room data-machines="${location.origin}" data-pass="${pass}"></chat-room>`;
});
// The next person at this computer may use the same tab.
find("#sign-out").addEventListener("submit", storage.clear);

followRooms();
