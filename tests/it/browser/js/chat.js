// Runs before the chat's page and its widget, for ../chat.rs. It types messages, and meanwhile loses some events and responses.

const root = () => document.querySelector("chat-room")?.shadowRoot ?? document;
let typing = null;
let posts = 0;
let changes = 0;

window.chat = {
  sent: [],
  /** Requests fail if their URL contains this. */
  blocked: null,
  texts: (selector) => [...root().querySelectorAll(selector)].map((element) => element.textContent),

  send(text) {
    root().querySelector("#text").value = text;
    root().querySelector("#send").click();
    this.sent.push(text);
  },

  start(name) {
    typing = setInterval(() => this.texts("#outbox li").length < 3 && this.send(`${name} ${this.sent.length}`), 100);
  },

  stop() {
    clearInterval(typing);
    typing = null;
  },

  /** A headless browser never hides a tab by itself. */
  setHidden(value) {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  },

  isInView(selector) {
    const { top, bottom, height } = root().querySelector(selector).getBoundingClientRect();
    return height > 0 && top >= 0 && bottom <= innerHeight + 1;
  },
};

const realFetch = window.fetch;
window.fetch = async (url, options) => {
  if (window.chat.blocked && url.includes(window.chat.blocked)) throw new TypeError("the network is down");

  const response = await realFetch(url, options);
  if (options?.method !== "POST" || !url.includes("/messages")) return response;

  window.chat.version = response.headers.get("ringfort-app");
  if (typing && ++posts % 11 === 0) throw new TypeError("the response is lost");
  return response;
};

window.EventSource = class extends EventSource {
  constructor(url) {
    super(url);
    this.addEventListener("open", () => (window.chat.stream = this));
    this.addEventListener("change", (event) => typing && ++changes % 7 === 0 && event.stopImmediatePropagation());
  }
};
