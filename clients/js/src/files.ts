// Uploads files, lists them, and asks for their versions.

import { Refused, Unavailable } from "./errors.js";
import { rowsOf } from "./lists.js";
import type { Nodes, Request } from "./nodes.js";
import { patiently } from "./pauses.js";
import { jsonWith, noContent } from "./readers.js";
import { duration, target } from "./target.js";
import { sleep } from "./time.js";
import { uploadBody } from "./upload.js";
import { condition, strongEtag } from "./values.js";

export interface FileInfo {
  key: string;
  size: number;
  /** In hexadecimal. */
  sha256: string;
  etag: string;
  contentType: string;
}

export interface UploadOptions {
  /** By default that of the `Blob`, or else `application/octet-stream`. */
  contentType?: string;
  /** Store the file only if it has this digest, in hexadecimal. */
  sha256?: string;
  ifMatch?: string;
  ifAbsent?: boolean;
  /** Ends the upload at once. If it had begun, its outcome may be unknown. */
  signal?: AbortSignal;
}

/** The file that a call is about. */
export interface FileCall {
  nodes: Nodes;
  bucket: string;
  key: string;
  signal?: AbortSignal;
}

type Row = Omit<FileInfo, "key" | "contentType"> & { key?: string; content_type: string };

/** `fetch` does not tell how far an upload is, so a try gets the time that a slow line needs. */
const uploadMs = (bytes: number): number => 60_000 + Math.min(bytes / 4, 86_400_000);
/** By default nginx ends a request after 60 s of silence. */
const WAIT_MS = 50_000;
/** A node that cannot let a request wait answers at once, and asks for this pause. */
const ROUND_MS = 5000;

/** With a range, `fetch` sends `Accept-Encoding: identity`, which a web page cannot set itself. */
export const rangeFrom = (start: number): Record<string, string> => ({ Range: `bytes=${start}-` });

const infoIn = (key: string, { size, sha256, etag, content_type }: Row): FileInfo => ({
  key,
  size,
  sha256,
  etag,
  contentType: content_type,
});

/** Throws for an answer that is not a file as it is stored, such as a proxy's sign-in page. */
export function infoOf(key: string, headers: Headers): FileInfo {
  const etag = strongEtag(headers.get("ETag") ?? "");
  const size = /\d+$/.exec(headers.get("Content-Range") ?? headers.get("Content-Length") ?? "");
  if (!/^"[0-9a-f]{64}"$/.test(etag) || !size || headers.has("Content-Encoding"))
    throw new Error("the answer lacks the ETag or the size of a file");
  // A node serves types that a browser would execute under a harmless one.
  const contentType = headers.get("Ringfort-Content-Type") ?? headers.get("Content-Type") ?? "";
  return { key, size: Number(size[0]), sha256: etag.slice(1, -1), etag, contentType };
}

export async function upload(
  { nodes, bucket, key, signal }: FileCall,
  source: Uint8Array | Blob,
  options: UploadOptions,
): Promise<FileInfo> {
  const path = target(["files", bucket, key], { sha256: options.sha256 });
  const body = uploadBody(source);

  const headers = condition(options.ifMatch);
  const contentType = options.contentType || body.type;
  if (contentType) headers["Content-Type"] = contentType;
  if (options.ifAbsent) headers["If-None-Match"] = "*";
  // Throws for an invalid header, which `fetch` would report like a network failure.
  new Headers(headers);

  if (signal?.aborted) throw new Unavailable(`the upload of ${key} was aborted`);
  const request: Request = {
    method: "PUT",
    target: path,
    retry: "upload",
    headers,
    body,
    wait: uploadMs(body.size),
    signal,
  };
  return infoIn(key, (await nodes.send(request, jsonWith<Row>("sha256"))).body);
}

export async function currentFile(
  { nodes, bucket, key, signal }: FileCall,
  known?: FileInfo,
  wait?: number,
): Promise<FileInfo | undefined> {
  const segments = ["files", bucket, key];
  const headers = { ...rangeFrom(0), ...(known && { "If-None-Match": known.etag }) };
  const request: Request = {
    method: "HEAD",
    target: target(segments, { wait: duration(wait) }),
    retry: "safe",
    headers,
    wait,
    signal,
  };
  try {
    return (
      await nodes.send(request, (response) =>
        Promise.resolve(response.status === 304 ? known : infoOf(key, response.headers)),
      )
    ).body;
  } catch (error) {
    if (!(error instanceof Refused)) throw error;
    // Only a body tells an absent file from an absent bucket. This condition never holds, so no file comes.
    await nodes
      .send({ method: "GET", target: target(segments), retry: "safe", headers: condition('"none"'), signal }, noContent)
      .catch((reason: unknown) => {
        if (!(reason instanceof Refused && (reason.code === "no_such_key" || reason.status === 412))) throw reason;
      });
    if (error.status !== 404) throw error;
    return undefined;
  }
}

export async function changedFile(call: FileCall, known: string | undefined): Promise<FileInfo | undefined> {
  // This read has the timeout, so that a wrong address does not look like a quiet file.
  let found = await currentFile(call);
  for (let notBefore = 0; found?.etag === (known && strongEtag(known));) {
    await sleep(Math.max(0, notBefore - performance.now()), call.signal);
    if (call.signal?.aborted) throw new Unavailable(`the wait for the file ${call.key} was aborted`);
    notBefore = performance.now() + ROUND_MS;
    found = await patiently(() => currentFile(call, found, WAIT_MS), call.signal);
  }
  return found;
}

/** It leaves out keys that are not text. */
export async function* filesIn(
  nodes: Nodes,
  bucket: string,
  prefix?: string,
  signal?: AbortSignal,
): AsyncGenerator<FileInfo> {
  for await (const [row] of rowsOf<Row>(nodes, {
    segments: ["files", bucket],
    query: { prefix },
    member: "files",
    signal,
  })) {
    if (row.key !== undefined) yield infoIn(row.key, row);
  }
}
