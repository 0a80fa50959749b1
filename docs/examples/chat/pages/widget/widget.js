// One room for a guest, on a page of another origin: <chat-room data-machines="URL URL…" data-pass="PASS">.

import { showConversation } from "./conversation.js";
import { element } from "./dom.js";

class ChatRoom extends HTMLElement {
  // Keeps the styles of the chat and of the page apart.
  #root = this.attachShadow({ mode: "open" });
  /** @type {import("./connection.js").Connection | undefined} */
  #connection;

  connectedCallback() {
    const { machines = "", pass = "" } = this.dataset;
    const bases = machines
      .trim()
      .split(/\s+/)
      .map((machine) => new URL("/app/guest", machine).href);

    this.#root.replaceChildren(element("link", { rel: "stylesheet", href: import.meta.resolve("./chat.css") }));
    // A pass begins with its room and its guest.
    const storageKey = pass.split(".", 2).join("/");
    this.#connection = showConversation(this.#root, { bases, credentials: { pass }, storageKey });
  }

  disconnectedCallback() {
    this.#connection?.close();
  }
}

customElements.define("chat-room", ChatRoom);
