// One room for a guest, on a page of another origin: <chat-room data-machines="URL URL…" data-pass="PASS">.

import { element, showConversation } from "./conversation.js";

class ChatRoom extends HTMLElement {
  // Keeps the styles of the chat and of the page apart.
  #root = this.attachShadow({ mode: "open" });
  /** @type {import("./connection.js").Connection | undefined} */
  #connection;

  connectedCallback() {
    const { machines = "", pass } = this.dataset;
    const bases = machines
      .trim()
      .split(/\s+/)
      .map((machine) => new URL("/app/guest", machine).href);

    this.#root.replaceChildren(element("link", { rel: "stylesheet", href: import.meta.resolve("./chat.css") }));
    this.#connection = showConversation(this.#root, { bases, pass });
  }

  disconnectedCallback() {
    this.#connection?.close();
  }
}

customElements.define("chat-room", ChatRoom);
