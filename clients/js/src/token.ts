// Gets the current token from the caller's function. It caches nothing, because only that function knows when a token expires.

import { TokenError, Unavailable } from "./errors.js";
import { Deadline, sleep } from "./time.js";

export type TokenFunction = () => string | Promise<string>;

/** As for a try, so that a client with a tiny timeout still sends one. */
const WAIT_MS_MIN = 600;
/** A longer timer would fire at once. */
const WAIT_MS_MAX = 2 ** 31 - 1;

export function isToken(value: unknown): value is string {
  return typeof value === "string" && /^[!-~]+$/.test(value.trim());
}

/** Throws `TokenError`, or `Unavailable` after an abort, like any other aborted call. */
export async function tokenFrom(source: TokenFunction, ms: number, signal?: AbortSignal): Promise<string> {
  const limit = Math.min(Math.max(ms, WAIT_MS_MIN), WAIT_MS_MAX);
  const waiting = new Deadline(signal);

  try {
    const token = signal?.aborted ? undefined : await Promise.race([call(source), sleep(limit, waiting.signal)]);

    if (signal?.aborted) throw new Unavailable("the call was aborted before it had a token");
    if (!token) throw new TokenError(`the token function did not return within ${Math.round(limit)} ms`);
    return token;
  } finally {
    waiting.end();
  }
}

async function call(source: TokenFunction): Promise<string> {
  let result: unknown;
  try {
    result = await source();
  } catch (cause) {
    throw new TokenError(`the token function failed${cause instanceof Error ? `: ${cause.message}` : ""}`, { cause });
  }

  // The message leaves out the result, which may hold a secret.
  if (!isToken(result))
    throw new TokenError(
      `the token function must return one line of ASCII without spaces; its result (${typeof result}) is not one`,
    );
  return result.trim();
}
