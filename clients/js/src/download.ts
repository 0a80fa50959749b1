// Downloads one version of a file, and goes on at another node after a break.

import { TRY_MS, otherResponse } from "./app.js";
import { Refused, Unavailable } from "./errors.js";
import { type FileInfo, infoOf, rangeFrom } from "./files.js";
import type { Answer, Nodes, Request } from "./nodes.js";
import { isFromApp } from "./readers.js";
import { condition } from "./values.js";

type Piece = Uint8Array<ArrayBuffer>;

interface Download {
  nodes: Nodes;
  /** Below `/v1/files/`, or a path of the app that returns `ctx.file`. */
  path: string;
  signal?: AbortSignal;
}

/** One answer with the bytes of a file from some place on. */
interface Rest {
  info: FileInfo;
  first: Piece;
  others: ReadableStreamDefaultReader<Piece>;
}

const SILENCE_MS = 5000;

/** Undefined for an empty file, which has no range. */
async function restOf(
  { nodes, path, signal }: Download,
  etag: string | undefined,
  start: number,
): Promise<Answer<Rest> | undefined> {
  const headers = { ...rangeFrom(start), ...condition(etag) };
  const request: Request = {
    method: "GET",
    target: path,
    retry: "safe",
    headers,
    staysOpen: true,
    signal,
    ...(path.startsWith("/app/") && { isForApp: true, each: TRY_MS }),
  };
  const begin = async (response: Response): Promise<Rest> => {
    if (isFromApp(response) && !response.headers.has("Repr-Digest")) throw await otherResponse(response, "ctx.file");

    const info = infoOf(path, response.headers);
    const isInPlace = (response.headers.get("Content-Range") ?? "bytes 0-").startsWith(`bytes ${start}-`);
    // A proxy may have ignored the range or the condition.
    if (!response.body || !isInPlace || (start > 0 && info.etag !== etag))
      throw new Error("the answer is not the wanted part of the file");
    const others = response.body.getReader();
    // The first piece belongs to the try, so that answers without progress use up the timeout.
    const { value: first = new Uint8Array() } = await others.read();
    if (first.length === 0 && info.size > 0) throw new Error("the answer has no bytes of the file");
    return { info, first, others };
  };
  try {
    return await nodes.send(request, begin);
  } catch (error) {
    if (error instanceof Refused && error.status === 416 && start === 0) return undefined;
    throw error;
  }
}

/** Ends without an error if the answer breaks off or falls silent, or if the signal aborts. */
async function* arriving({ first, others }: Rest, signal?: AbortSignal): AsyncGenerator<Piece> {
  const hangUp = (): void => void others.cancel().catch(() => undefined);
  signal?.addEventListener("abort", hangUp);
  try {
    for (let piece: Piece | undefined = first; piece && !signal?.aborted;) {
      yield piece;
      const timer = setTimeout(hangUp, SILENCE_MS);
      piece = (await others.read().catch(() => undefined))?.value;
      clearTimeout(timer);
    }
  } finally {
    signal?.removeEventListener("abort", hangUp);
    hangUp();
  }
}

export async function* piecesOf(call: Download, etag?: string): AsyncGenerator<Piece> {
  for (let start = 0; !call.signal?.aborted;) {
    const rest = await restOf(call, etag, start);
    if (!rest) return;
    for await (const piece of arriving(rest.body, call.signal)) {
      start += piece.length;
      yield piece;
    }
    if (start === rest.body.info.size) return;
    etag = rest.body.info.etag;
    if (!call.signal?.aborted) call.nodes.demote(rest.node);
  }
  throw new Unavailable(`the download of ${call.path} was aborted`);
}
