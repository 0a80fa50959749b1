// The form in which a member writes a message or attaches a file.

import { element, setText } from "./dom.js";
import * as storage from "./storage.js";

// As in app.js and app.toml, which enforce them.
const TEXT_LENGTH_MAX = 2000;
const FILE_NAME_LENGTH_MAX = 128;
const FILE_BYTES_MAX = 1024 * 1024;

/** @type {(outbox: import("./outbox.js").Outbox, options: { storageKey: string, takesFiles: boolean }) => HTMLElement} */
export function createComposer(outbox, { storageKey, takesFiles }) {
  // `maxLength` would cut a pasted text without a word.
  const text = element("input", { id: "text", ariaLabel: "Message", required: true });
  const send = element("button", { id: "send" }, "Send");
  const problem = element("p", { role: "alert" });
  const file = element("input", { id: "file", ariaLabel: "Attach a file", type: "file", hidden: !takesFiles });
  const limits = element(
    "small",
    { id: "limits" },
    `Up to 2,000 characters${takesFiles ? ", or a file of 1 MiB" : ""}`,
  );
  const form = element("form", { autocomplete: "off" }, text, send, problem, file, limits);
  for (const field of [text, file]) field.setAttribute("aria-describedby", limits.id);

  text.value = storage.load(storageKey) ?? "";
  text.addEventListener("input", () => storage.save(storageKey, text.value));

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const excess = text.value.length - TEXT_LENGTH_MAX;
    setText(problem, excess > 0 ? `This message is too long. Shorten it by ${excess}.` : "");
    if (excess > 0) return;

    if (text.value.trim()) outbox.add(text.value);
    text.value = "";
    storage.save(storageKey, "");
  });

  file.addEventListener("change", async () => {
    const [chosen] = file.files ?? [];
    if (!chosen) return;
    file.value = "";

    setText(problem, "");
    await readFile(chosen).then(
      (bytes) => outbox.add(chosen.name, bytes),
      (error) => setText(problem, `Not sent: ${chosen.name} (${error.message})`),
    );
  });

  return form;
}

/**
 * Each try sends this copy, because a browser refuses to read a file that has changed since it was chosen.
 * @param {File} file
 */
async function readFile(file) {
  if (file.size > FILE_BYTES_MAX) throw new Error("It is larger than 1 MiB.");
  if (file.name.length > FILE_NAME_LENGTH_MAX) throw new Error(`Its name has over ${FILE_NAME_LENGTH_MAX} characters.`);
  return file.arrayBuffer();
}
