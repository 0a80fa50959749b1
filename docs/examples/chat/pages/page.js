// The page of a signed-in user: their rooms, and at /rooms/ROOM one room with its members.

import { fetchJson } from "./widget/connection.js";
import { displayName, element, showConversation } from "./widget/conversation.js";

/** @param {string} selector */
const find = (selector) => /** @type {HTMLElement} */ (document.querySelector(selector));

/** @param {() => Promise<unknown>} action */
function reportFailure(action) {
  find("#problem").textContent = "";
  action().catch((error) => (find("#problem").textContent = error.message));
}

/** @type {(selector: string, action: (name: string) => Promise<unknown>) => void} */
function onSubmit(selector, action) {
  const form = /** @type {HTMLFormElement} */ (find(selector));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    reportFailure(() => action(String(new FormData(form).get("name"))));
    form.reset();
  });
}

/** @type {(roomId: string, userId: string) => void} */
function showRoom(roomId, userId) {
  document.title = `${roomId} · Chat`;
  find("main h2").textContent = roomId;

  /** @type {Chat.Room | null} */
  let shown = null;
  const connection = showConversation(find("main"), {
    bases: [`/app/rooms/${roomId}`],
    onRoom(room) {
      find("aside").hidden = !room;
      // A new list would take the focus from its buttons.
      if (room && room !== shown) find("#members").replaceChildren(...room.members.map((it) => render(room, it)));
      shown = room;
    },
  });

  /** @type {(room: Chat.Room, member: Chat.Member) => HTMLElement} */
  function render({ owner }, member) {
    const name = displayName(member);
    if (userId !== owner || member.id === owner) return element("li", {}, name);

    const onclick = () => reportFailure(() => connection.request("DELETE", "members", { id: member.id }));
    return element("li", {}, name, element("button", { ariaLabel: `Remove ${name}`, onclick }, "Remove"));
  }

  onSubmit("#add", (name) => connection.request("POST", "members", {}, { name }));
  onSubmit("#invite", async (name) => {
    const { pass } = await connection.request("POST", "guests", {}, { name });
    find("#invitation").hidden = false;
    find("#snippet").textContent =
      `<script type="module" src="${location.origin}/widget/widget.js"></script>\n` +
      `<chat-room data-machines="${location.origin}" data-pass="${pass}"></chat-room>`;
  });
}

onSubmit("#create", async (name) => {
  await fetchJson(`/app/rooms/${name}`, { method: "PUT" });
  location.assign(`/rooms/${name}`);
});

reportFailure(async () => {
  /** @type {Chat.Member & { rooms: string[] }} */
  const user = await fetchJson("/app/me", { method: "POST" });
  find("#user").textContent = user.name;

  const roomId = location.pathname.match(/^\/rooms\/([\w-]{1,64})$/)?.[1];
  for (const id of user.rooms) {
    const link = element("a", { href: `/rooms/${id}`, ariaCurrent: id === roomId ? "page" : null }, id);
    find("#rooms").append(element("li", {}, link));
  }
  if (roomId) showRoom(roomId, user.id);
});
