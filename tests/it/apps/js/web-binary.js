// Cases for forms, blobs, streams, events and keys.

import { below, flag, joined, mostly, outcome, pick, some } from "./draw.js";
import SIGNATURES from "./signatures.json" with { type: "json" };

/** @typedef {import("./draw.js").Any} Any */

const TEXT = ["a", "é", "😀", '"', "\n", "\r\n", "--", ";", " ", "="];
const FORM =
  '--b\r\nContent-Disposition: form-data; name="a"\r\n\r\n1\r\n--b\r\nContent-Disposition: form-data; name="f"; filename="x"\r\nContent-Type: a/b\r\n\r\n2\r\n--b--\r\n';

/** @type {(length: number) => number[]} */
const noise = (length) => Array.from({ length }, () => below(256));
/** @type {(text: string) => Uint8Array<ArrayBuffer>} */
const fromBase64 = (text) => Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));
/** @type {(blob: Any) => Promise<unknown>} */
const showBlob = async (blob) =>
  typeof blob === "string"
    ? blob
    : [String(blob), blob.name, blob.type, blob.size, await outcome(() => blob.arrayBuffer())];
/** @type {(form: FormData) => Promise<unknown>} */
const showForm = (form) => Promise.all([...form].flat().map(showBlob));

/** @type {import("./draw.js").Kinds} */
export default {
  form: {
    draw: () => [
      some(5, () => [
        pick(["append", "append", "set", "delete"]),
        pick(["a", `b${joined(TEXT)}`]),
        pick([joined(TEXT), noise(below(9))]),
        pick([undefined, `f${joined(TEXT)}`]),
      ]),
    ],
    async run(steps) {
      /** @type {Any} */
      const form = new FormData();
      form.append("first", 1);
      for (const [method, name, value, fileName] of steps) {
        if (typeof value === "string") form[method](name, value);
        else
          form[method](
            name,
            new Blob([new Uint8Array(value)], { type: fileName && "A/b" }),
            ...(fileName ? [fileName] : []),
          );
      }
      return [
        await showForm(form),
        await showForm(await new Response(form).formData()),
        await showForm(await new Response(new URLSearchParams(form)).formData()),
      ];
    },
  },
  cutForm: {
    draw: () => [
      mostly([FORM.slice(0, 1 + below(FORM.length - 3))], [FORM, FORM.trim()]),
      mostly(
        ["multipart/form-data; boundary=b", 'Multipart/Form-Data;boundary="b"'],
        ["multipart/form-data", "text/plain"],
      ),
    ],
    run: async (text, type) => showForm(await new Response(text, { headers: { "content-type": type } }).formData()),
  },
  blob: {
    draw: () => [
      joined(TEXT),
      noise(below(5)),
      below(20) - 10,
      pick([undefined, below(20) - 10]),
      pick(["", "Text/Plain; charset=UTF-8", "é"]),
    ],
    async run(text, list, start, end, type) {
      const file = new File([text, new Uint8Array(list), new Blob([text])], "a.txt", { type, lastModified: 5 });
      return [
        await showBlob(file),
        file.lastModified,
        await file.slice(start, end).text(),
        await showBlob(await new Response(file).blob()),
        await new Response(file.stream()).text(),
      ];
    },
  },
  stream: {
    draw: () => [some(3, () => noise(1 + below(3))), below(4) === 0],
    async run(chunks, fails) {
      async function* source() {
        for (const chunk of chunks) yield new Uint8Array(chunk);
        if (fails) throw new RangeError("planned");
      }
      const response = new Response(/** @type {Any} */ (source()));
      const reader = response.clone().body?.getReader();

      const read = [];
      for (let step = await reader?.read(); step?.value; step = await reader?.read()) read.push(...step.value);
      return [read, await outcome(() => response.arrayBuffer()), response.bodyUsed];
    },
  },
  events: {
    draw: () => [
      some(10, () => [pick(["add", "add", "remove", "dispatch", "dispatch", "abort"]), below(3), flag()]),
      pick([undefined, "reason"]),
    ],
    run(steps, reason) {
      const [target, controller] = [new EventTarget(), new AbortController()];
      const signal = AbortSignal.any([controller.signal]);
      /** @type {unknown[]} */
      const seen = [];
      signal.onabort = (event) => seen.push(event.type, String(signal.reason));
      /** @type {Any[]} */
      const listeners = ["preventDefault", "stopImmediatePropagation", "stopPropagation"].map(
        (method) => (/** @type {Any} */ event) =>
          seen.push(method, event[method](), event.target === target, event.detail),
      );

      for (const [action, which, option] of steps) {
        if (action === "add") target.addEventListener("a", listeners[which], which ? { once: option } : { signal });
        if (action === "remove") target.removeEventListener("a", listeners[which]);
        if (action === "dispatch")
          seen.push(target.dispatchEvent(new CustomEvent("a", { cancelable: option, detail: which })));
        if (action === "abort") controller.abort(reason);
      }
      return [seen, new Request("http://a/", { signal }).signal.aborted];
    },
  },
  signature: {
    draw: () => [
      pick(Object.keys(SIGNATURES)),
      pick(["spki", "jwk"]),
      pick(["signed", "forged"]),
      mostly([{}], [{ use: "enc" }, { kty: "oct" }, { key_ops: [] }]),
    ],
    async run(name, format, text, changes) {
      const { spki, jwk, signature } = Reflect.get(SIGNATURES, name);
      const algorithm = { name, hash: "SHA-256", namedCurve: "P-256" };
      const key = await crypto.subtle.importKey(
        format,
        format === "jwk" ? { ...jwk, ...changes } : fromBase64(spki),
        algorithm,
        true,
        ["verify"],
      );
      return [
        key.type,
        key.algorithm,
        await crypto.subtle.verify(algorithm, key, fromBase64(signature), new TextEncoder().encode(text)),
      ];
    },
  },
  ed25519: {
    draw: () => [noise(32), noise(below(9))],
    async run(seed, data) {
      const pkcs8 = new Uint8Array([...fromBase64("MC4CAQAwBQYDK2VwBCIEIA=="), ...seed]);
      return crypto.subtle.sign(
        "Ed25519",
        await crypto.subtle.importKey("pkcs8", pkcs8, "Ed25519", false, ["sign"]),
        new Uint8Array(data),
      );
    },
  },
  encryption: {
    draw: () => [
      pick(["SHA-1", "SHA-256", "SHA-512"]),
      below(9),
      pick([128, 256]),
      [noise(5), noise(12), noise(below(40))],
      below(2),
    ],
    async run(hash, iterations, length, lists, cut) {
      const { subtle } = crypto;
      const [secret, iv, data] = lists.map((/** @type {number[]} */ list) => new Uint8Array(list));
      const password = await subtle.importKey("raw", secret, "PBKDF2", false, ["deriveKey"]);
      const key = await subtle.deriveKey(
        { name: "PBKDF2", hash, iterations, salt: iv },
        password,
        { name: "AES-GCM", length },
        true,
        ["encrypt", "decrypt"],
      );

      const algorithm = { name: "AES-GCM", iv, additionalData: secret };
      const sealed = new Uint8Array(await subtle.encrypt(algorithm, key, data));
      return [
        await subtle.exportKey("jwk", key),
        [...sealed],
        await outcome(() => subtle.decrypt(algorithm, key, sealed.subarray(cut))),
      ];
    },
  },
};
