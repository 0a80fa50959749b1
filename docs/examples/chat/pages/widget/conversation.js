// Shows a room's messages and the form that sends one, in the page and in the widget.

import { Connection } from "./connection.js";

/**
 * Strings become text nodes, so what users write is never parsed as HTML.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Partial<HTMLElementTagNameMap[Tag]>} properties
 * @param {(Node | string)[]} children
 */
export function element(tag, properties, ...children) {
  const created = document.createElement(tag);
  Object.assign(created, properties);
  created.append(...children);
  return created;
}

/** @param {Chat.Member} member */
export function displayName({ name, host }) {
  return host ? `Guest: ${name}` : name;
}

/**
 * @param {ParentNode} parent
 * @param {{ bases: string[], pass?: string, onRoom?: (room: Chat.Room | null) => void }} options
 */
export function showConversation(parent, { bases, pass, onRoom }) {
  const status = element("p", { id: "status", role: "status" });
  const online = element("p", { id: "online" });
  const earlier = element("button", { id: "earlier", hidden: true }, "Earlier messages");
  const messages = element("ol", { id: "messages" });
  const outbox = element("ul", { id: "outbox" });
  const log = element(
    "div",
    { role: "log", ariaLabel: "Messages", tabIndex: 0 },
    element("div", {}, earlier, messages),
  );
  const text = element("input", { id: "text", ariaLabel: "Message", required: true, maxLength: 2000 });
  const file = element("input", { id: "file", ariaLabel: "Attach a file", type: "file", hidden: Boolean(pass) });
  const form = element("form", { autocomplete: "off" }, text, element("button", { id: "send" }, "Send"), file);
  parent.append(
    element(
      "div",
      { className: "conversation" },
      element("div", { className: "bar" }, status, online),
      log,
      outbox,
      form,
    ),
  );

  const connection = new Connection(bases, pass ? { pass } : {}, {
    message(message) {
      if (!messages.firstChild) earlier.hidden = message.number === 1;
      messages.append(render(message));
    },
    members(room, ids) {
      const names = room.members.filter(({ id }) => ids.has(id)).map(displayName);
      online.textContent = `Online: ${names.join(", ")}`;
      onRoom?.(room);
    },
    status: (words) => (status.textContent = words),
    ended(reason) {
      status.textContent = reason;
      form.hidden = online.hidden = earlier.hidden = true;
      onRoom?.(null);
    },
  });

  /** @type {(message: Chat.Message) => HTMLElement} */
  function render({ number, from, at, text, file }) {
    const time = new Date(at).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
    const link = file && !pass && element("a", { href: connection.url("attachments", { file, name: text }) }, text);
    const body = element("p", {}, file ? "Attachment: " : "", link || text);
    return element("li", { value: number }, element("bdi", {}, displayName(from)), element("small", {}, time), body);
  }

  /** @param {string | File} content */
  function send(content) {
    const label = content instanceof File ? content.name : content;
    const item = outbox.appendChild(element("li", {}, `Sending: ${label}`));
    connection.send(content).then(
      () => item.remove(),
      (error) => item.replaceChildren(element("span", { role: "alert" }, `Not sent: ${label} (${error.message})`)),
    );
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    if (text.value.trim()) send(text.value);
    text.value = "";
  });
  file.addEventListener("change", () => {
    for (const chosen of file.files ?? []) send(chosen);
    file.value = "";
  });
  earlier.addEventListener("click", async () => {
    // After a failure the button stays for another try.
    const found = await connection.earlier().catch(() => []);
    messages.prepend(...found.map(render));
    if (found[0]?.number === 1) earlier.hidden = true;
  });

  connection.run();
  return connection;
}
