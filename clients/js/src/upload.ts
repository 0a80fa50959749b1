// Sends the body of a file upload in bounded memory.
//
// A browser streams a `Blob` by itself. Node's `fetch` (undici) needs help with two things: it keeps all that it has sent, and it does
// not read the response for as long as its writes succeed at once.

import { kindOf } from "./encode.js";

export type FetchOptions = Omit<RequestInit, "headers"> & { headers?: Record<string, string> };
type Fetch = (url: string, options: FetchOptions) => Promise<Response>;

// Only Node has these.
declare const process: { versions?: { undici?: string } } | undefined;
declare function setImmediate(callback: () => void): unknown;

/** The most that is written between two turns of the event loop. */
const CHUNK_BYTES = 256 * 1024;
/** An empty body has another digest, so a node never stores one that claims this. */
const WRONG_SHA256 = "0".repeat(64);
const REDIRECT_STATUSES = [301, 302, 303, 307, 308];

export function uploadBody(source: Uint8Array | Blob): Blob | StreamedBody {
  if (["Blob", "File"].includes(kindOf(source))) return isNodeFetch() ? new StreamedBody(source) : (source as Blob);
  if (!ArrayBuffer.isView(source)) throw new TypeError(`upload a Uint8Array or a Blob, not ${kindOf(source)}`);

  const bytes = new Uint8Array(source.buffer, source.byteOffset, source.byteLength);
  // Without the copy, a caller that reuses its array would store a mix of old and new bytes.
  if (isNodeFetch()) return new StreamedBody(bytes.slice());

  // A `Blob` makes its own copy, but accepts neither shared nor resizable memory.
  const isAccepted = kindOf(bytes.buffer) === "ArrayBuffer" && !(bytes.buffer as ArrayBuffer).resizable;
  return new Blob([isAccepted ? (bytes as BlobPart) : bytes.slice()]);
}

/** A request body that is read while it is sent, from its start for each try. */
export class StreamedBody {
  readonly size: number;
  readonly type: string;
  /** Until a try has sent the last byte, no node can have stored the file. */
  wasSentWhole = false;
  /** Why the source could not be read. Another try would fail in the same way. */
  sourceError?: Error;

  constructor(readonly source: Uint8Array | Blob) {
    this.size = ArrayBuffer.isView(source) ? source.length : source.size;
    this.type = ArrayBuffer.isView(source) ? "" : source.type;
  }

  /** Sends one try. The caller aborts the signal when the try is over. */
  async send(fetch: Fetch, url: string, options: FetchOptions & { signal: AbortSignal }): Promise<Response> {
    const { signal } = options;
    const streamed: FetchOptions & { duplex: "half" } = {
      ...options,
      // The length lets a node refuse an oversized file before it reads any of it.
      headers: { ...options.headers, "Content-Length": String(this.size) },
      body: this.#stream(signal),
      duplex: "half",
      // With any other values `fetch` clones the request, and the unread clone collects the whole body
      // (Fetch Standard, "HTTP-network-or-cache fetch").
      redirect: "error",
      window: null,
      // With credentials, some releases of undici turn a 401 to a streamed request into a network error.
      credentials: "omit",
    };

    try {
      const { body, status, headers } = await fetch(url, streamed);

      // Without the clone, undici's abort listener can be garbage collected once the headers have arrived.
      return new Response(body?.pipeThrough(new TransformStream(), { signal }), { status, headers });
    } catch (error) {
      const redirect = !this.sourceError && mayBeRedirect(error) ? await probeRedirect(fetch, url, signal) : undefined;
      if (redirect) return redirect;
      throw error;
    }
  }

  #stream(signal: AbortSignal): ReadableStream<Uint8Array> {
    const chunks = chunksOf(this.source);
    let left = this.size;
    let hasBegun = false;

    // The try is over by then, so a failed read affects nothing.
    signal.addEventListener("abort", () => {
      if (hasBegun) discard(chunks, left).catch(() => undefined);
    });

    const read = async (): Promise<Uint8Array | void> => {
      hasBegun = true;
      const { value: chunk } = await chunks.next();
      left -= chunk?.length ?? 0;

      // In some releases `openAsBlob` gives a file's size modulo 4 GiB, so the last chunk waits until the source has really ended.
      const hasEnded = !chunk || (left === 0 && (await chunks.next()).done);
      if (hasEnded ? left !== 0 : left <= 0) {
        throw new RangeError(
          `the Blob is not ${this.size} bytes long, as it claims; a file of 4 GiB or more is too large to upload`,
        );
      }
      return chunk;
    };

    const pull = async (controller: ReadableStreamDefaultController<Uint8Array>): Promise<void> => {
      // A node discards a refused body so fast that no write has to wait. Without this turn of the event loop, the refusal would stay
      // unread until the node closes the connection.
      await nextTurn();
      signal.throwIfAborted();

      const chunk = await read().catch((error: unknown) => {
        if (!signal.aborted) this.sourceError = error as Error;
        throw error;
      });
      signal.throwIfAborted();

      if (chunk) controller.enqueue(chunk);
      if (left === 0) {
        this.wasSentWhole = true;
        controller.close();
      }
    };

    return new ReadableStream({ pull }, { highWaterMark: 0 });
  }
}

function nextTurn(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}

/** Reads the rest of a source. Node closes the file behind a `Blob` at its end, but not when its stream is cancelled. */
async function discard(chunks: AsyncIterable<Uint8Array>, expectedBytes: number): Promise<void> {
  let bytes = 0;

  for await (const chunk of chunks) {
    bytes += chunk.length;
    if (bytes > expectedBytes) return;
    await nextTurn();
  }
}

function isNodeFetch(): boolean {
  if (typeof process === "undefined" || !process.versions?.undici || typeof setImmediate === "undefined") return false;

  // Node's globals can come with another `fetch`. A browser's drops `Content-Length`, and one without streams sends them as text.
  const options = { method: "PUT", headers: { "Content-Length": "0" }, body: new ReadableStream(), duplex: "half" };
  const { headers } = new Request("http://node", options);
  return headers.has("Content-Length") && !headers.has("Content-Type");
}

async function* chunksOf(source: Uint8Array | Blob): AsyncGenerator<Uint8Array, void> {
  // Not `Blob.slice`, which would hide that a file is longer than its `Blob` claims.
  const parts = ArrayBuffer.isView(source) ? [source] : source.stream();

  for await (const part of parts) {
    for (let start = 0; start < part.length; start += CHUNK_BYTES) yield part.subarray(start, start + CHUNK_BYTES);
  }
}

/** Errors of sockets, TLS and the HTTP parser have a code. A redirect that `fetch` rejected has none. */
function mayBeRedirect(error: unknown): boolean {
  const { cause } = error as { cause?: { code?: unknown } };
  return cause !== undefined && cause.code === undefined;
}

/** Fetches the redirect that `redirect: "error"` hid. It sends a PUT that has no effect, because a proxy may redirect only writes. */
async function probeRedirect(fetch: Fetch, url: string, signal: AbortSignal): Promise<Response | undefined> {
  const probe = new URL(url);
  probe.searchParams.set("sha256", WRONG_SHA256);

  // The condition never holds either, in case a proxy drops the query.
  const options: FetchOptions = { method: "PUT", headers: { "If-Match": '"none"' }, redirect: "manual", signal };
  const response = await fetch(probe.href, options).catch(() => undefined);
  return response && REDIRECT_STATUSES.includes(response.status) ? response : undefined;
}
