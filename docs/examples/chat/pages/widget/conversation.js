// Shows a room's messages and the form that sends one, in the page and in the widget.

import { createComposer } from "./composer.js";
import { Connection } from "./connection.js";
import { element, setText } from "./dom.js";
import { Outbox } from "./outbox.js";

/**
 * @typedef {object} Options
 * @property {string[]} bases The room's address at each machine.
 * @property {{ user: string } | { pass: string }} credentials
 * @property {string} storageKey Names the member and the room, so that nobody else gets their unsent text.
 * @property {(room: Chat.Room | null) => void} [onRoom]
 */

/** @param {Chat.Member} member */
export function displayName({ name, host }) {
  return host ? `Guest: ${name}` : name;
}

/** @type {(parent: ParentNode, options: Options) => Connection} */
export function showConversation(parent, { bases, credentials, storageKey, onRoom }) {
  const isUser = "user" in credentials;
  const status = element("p", { id: "status", role: "status" });
  const online = element("p", { id: "online" });
  const bar = element("div", { className: "bar" }, status, online);
  const earlier = element("button", { id: "earlier", hidden: true }, "Earlier messages");
  const messages = element("ol", { id: "messages" });
  const history = element("div", {}, earlier, messages);
  const log = element("div", { role: "log", ariaLabel: "Messages", tabIndex: 0 }, history);
  const unsent = element("ul", { id: "outbox" });

  const connection = new Connection(bases, credentials, {
    message(message) {
      if (!messages.firstChild) earlier.hidden = message.number === 1;
      messages.append(render(message));
    },
    members(room, ids) {
      const names = room.members.filter(({ id }) => ids.has(id)).map(displayName);
      setText(online, `Online: ${names.join(", ")}`);
      onRoom?.(room);
    },
    status: (words) => setText(status, words),
    ended(reason) {
      setText(status, reason);
      form.hidden = online.hidden = earlier.hidden = true;
      onRoom?.(null);
    },
  });
  const outbox = new Outbox(unsent, connection, `chat/${storageKey}/outbox`);
  const form = createComposer(outbox, { storageKey: `chat/${storageKey}/draft`, takesFiles: isUser });

  /** @type {(message: Chat.Message) => HTMLElement} */
  function render({ number, from, at, text, file }) {
    const time = new Date(at).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
    const link = file && isUser && element("a", { href: connection.url("attachments", { file, name: text }) }, text);
    const body = element("p", {}, file ? "Attachment: " : "", link || text);
    return element("li", { value: number }, element("bdi", {}, displayName(from)), element("small", {}, time), body);
  }

  earlier.addEventListener("click", async () => {
    // After a failure the button stays for another try.
    const found = await connection.earlier().catch(() => []);
    messages.prepend(...found.map(render));
    if (found[0]?.number === 1) earlier.hidden = true;
  });

  parent.append(element("div", { className: "conversation" }, bar, log, unsent, form));
  connection.run();
  outbox.resume();
  return connection;
}
