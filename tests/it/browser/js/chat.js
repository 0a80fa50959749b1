// Runs before the chat's page and its widget, for ../chat.rs. It types messages, and meanwhile loses some events and responses.

const root = () => document.querySelector("chat-room")?.shadowRoot ?? document;
let typing = null;
let posts = 0;
let changes = 0;

window.chat = {
  sent: [],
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
};

const realFetch = window.fetch;
window.fetch = async (url, options) => {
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
