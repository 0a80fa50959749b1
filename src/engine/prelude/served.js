// The responses of `ctx.live` and `ctx.file`, whose bodies the node supplies. They carry its order in a header, which
// survives when a framework copies the response.

import { Response } from "./response.js";

/** @typedef {import("./context.js").About} About */

const HEADER = "ringfort-serve";

/** @returns {Promise<never>} */
const unreadable = () => Promise.reject(new TypeError("the body of ctx.file or ctx.live cannot be read by the app"));
/** They would otherwise return an empty body. */
const READERS = Object.fromEntries(
  ["arrayBuffer", "blob", "bytes", "formData", "json", "text"].map((name) => [name, { value: unreadable }]),
);

/** @type {(kind: string, bucket: string, key: string, headers?: Record<string, string>) => Response} */
function served(kind, bucket, key, headers) {
  const order = `${kind}/${bucket}/${encodeURIComponent(key)}`;
  return Object.defineProperties(new Response(null, { headers: { ...headers, [HEADER]: order } }), READERS);
}

/** The contexts of the calls that have made such a response. */
export const makers = new WeakSet();

/**
 * Throws if the handler has copied such a response without its headers, which would send an empty 200.
 * @type {(response: Response) => void}
 */
export function checkCopy(response) {
  if (response.status === 200 && response.body === null && !response.headers.has(HEADER))
    throw new TypeError("a copy of the response of ctx.file or ctx.live needs its headers: new Response(r.body, r)");
}

/** @type {(about: About, bucket: string, prefix: unknown) => Response} */
export function live(about, bucket, prefix) {
  if (!about.live.includes(bucket))
    throw new TypeError("ctx.live needs a bucket of app.toml that holds neither objects, jobs nor files");
  // Otherwise "room-7" would also open "room-70", and a missing id the whole bucket.
  if (typeof prefix !== "string" || (prefix !== "" && !prefix.endsWith("/")))
    throw new TypeError('the prefix of ctx.live must end with a slash, or be "" for the whole bucket');
  return served("live", bucket, prefix);
}

/** @type {(about: About, bucket: string, key: unknown, options: { download?: unknown }) => Response} */
export function file(about, bucket, key, { download, ...unknown }) {
  if (!about.files.includes(bucket)) throw new TypeError('ctx.file needs a bucket of app.toml with kind = "file"');
  if (typeof key !== "string" || key === "") throw new TypeError("ctx.file needs a key that is not empty");
  if (Object.keys(unknown).length > 0 || (download !== undefined && typeof download !== "string"))
    throw new TypeError("the only option of ctx.file is { download }, a file name");
  if (download === undefined) return served("file", bucket, key);

  // RFC 8187 also escapes these four.
  const name = encodeURIComponent(download.toWellFormed()).replace(
    /['()*]/g,
    (c) => `%${c.charCodeAt(0).toString(16)}`,
  );
  return served("file", bucket, key, { "content-disposition": `attachment; filename*=UTF-8''${name}` });
}
