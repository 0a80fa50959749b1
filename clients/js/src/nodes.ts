// Chooses the node for each request, and decides whether a failed request is sent again.

import { Refused, Unavailable, UnknownOutcome, couldApply, isFinal, refusal } from "./errors.js";
import { Pauses } from "./pauses.js";
import { type Reader, isFromApp } from "./readers.js";
import { Deadline, Stopwatch, sleep } from "./time.js";
import { type TokenFunction, tokenFrom } from "./token.js";
import { type FetchOptions, StreamedBody } from "./upload.js";

/**
 * `safe` is a read. `repeat` is a write that takes effect once however often it is sent. `upload` is that of a file, which is sent again
 * however long its try took. `once` is any other.
 */
export type Retry = "safe" | "repeat" | "upload" | "once";

export interface Request {
  method: string;
  /** The path with its query. */
  target: string;
  retry: Retry;
  headers?: Record<string, string>;
  body?: BodyInit | StreamedBody;
  /** Replaces `body` in the first try only. */
  firstBody?: BodyInit;
  /** Milliseconds for each try. */
  each?: number;
  /** Milliseconds for which a node may hold each try back, on top of `each`. */
  wait?: number;
  /** Once it aborts, the try that is under way is the last one. With `wait`, that try ends at once. */
  signal?: AbortSignal;
  /** Neither the signal nor the timeout shortens the `wait`, because its answer may hand out a job. */
  waitsOut?: boolean;
  /** The caller goes on reading the body after the try, and has to cancel it. */
  staysOpen?: boolean;
  /** A response of the app is an answer, whatever its status. */
  isForApp?: boolean;
}

export interface Answer<T> {
  status: number;
  headers: Headers;
  body: T;
  /** Started before the successful try, so the answer is no older than this. */
  sent: Stopwatch;
  node: string;
}

interface Probe {
  ms: number;
  named: string[];
  standby: string[];
}

const RANK_EVERY_MS = 30_000;
const PROBE_MS = 2000;
// A node remembers an Idempotency-Key for at least 30 s. A later repeat could be a second write.
const REPEAT_WITHIN_MS = 20_000;
// A node refuses a bad token at once. A long poll that lasted this long had been accepted.
const ACCEPTED_AFTER_MS = 1000;

const isLoopback = (url: string): boolean => ["127.0.0.1", "localhost", "[::1]"].includes(new URL(url).hostname);

/** The token goes to each node, so it may not leave this machine unencrypted. */
function mayFollow(url: string, namedBy: string): boolean {
  return isLoopback(url) ? isLoopback(namedBy) : url.startsWith("https://");
}

/** `fetch` hides the reason in `cause`. */
export function reasonOf(error: unknown): string {
  return error instanceof Error && error.cause instanceof Error ? error.cause.message : String(error);
}

/** Node says when a connection or a certificate was refused. A browser does not, so there any failed request may have been sent. */
function wasNotSent(error: unknown): boolean {
  const code = (error as { cause?: { code?: string } }).cause?.code ?? "";
  return /ECONNREFUSED|ENOTFOUND|CERT|UNABLE_TO_VERIFY/.test(code);
}

function mayHaveApplied({ body }: Request, failure: unknown): boolean {
  if (body instanceof StreamedBody && !body.wasSentWhole) return false;
  return failure instanceof Refused ? couldApply(failure) : !wasNotSent(failure);
}

/** An expired token gets 401, or 403 during a long poll or an upload. Only a node's own 401 proves that a write has not begun. */
function mayHaveExpired({ retry }: Request, failure: unknown): failure is Refused {
  return (
    failure instanceof Refused &&
    (retry === "once" ? failure.code === "unauthorized" : [401, 403].includes(failure.status))
  );
}

export class Nodes {
  /** The best node first. */
  order: string[];
  #rankAt = 0;
  /** The nodes of the standby site. They refuse requests until it takes over. */
  #standby: string[] = [];

  constructor(
    readonly seeds: string[],
    readonly token: string | TokenFunction,
    readonly timeout: number,
    readonly discover: boolean,
  ) {
    this.order = seeds;
  }

  /** The first of the nodes whose pause ends soonest. */
  best(pauses: Pauses): string {
    // Only the token function can fail a ranking, and requests report its failures.
    if (performance.now() >= this.#rankAt) this.rank().catch(() => undefined);
    return pauses.soonest(this.order);
  }

  demote(url: string, others: string[] = []): void {
    const named = others
      .map((other) => other.trim())
      .filter((other) => other && this.discover && mayFollow(other, url));
    this.order = [...new Set([...named, ...this.order])].filter((one) => one !== url).concat(url);
  }

  async currentToken(signal?: AbortSignal, ms = this.timeout): Promise<string> {
    return typeof this.token === "string" ? this.token : tokenFrom(this.token, Math.min(ms, this.timeout), signal);
  }

  fetch(token: string, url: string, init: FetchOptions): Promise<Response> {
    // Only the routing table redirects. Any other redirect is a proxy's, and `fetch` would turn a POST into a GET.
    const redirect = new URL(url).pathname.startsWith("/d/") ? "follow" : "manual";
    return fetch(url, {
      redirect,
      ...init,
      headers: { Authorization: `Bearer ${token}`, ...init.headers },
      cache: "no-store",
    });
  }

  /** How fast a node answers, and which nodes it names. The first request pays for the connection. */
  async #probe(token: string, url: string): Promise<Probe | undefined> {
    const once = async (): Promise<Probe> => {
      const began = performance.now();
      const response = await this.fetch(token, `${url}/v1/nodes`, { signal: AbortSignal.timeout(PROBE_MS) });
      const { nodes, standby = [] } = (await response.json()) as { nodes: { url: string }[]; standby?: string[] };
      const ms = response.headers.has("Ringfort-Nodes") ? PROBE_MS : performance.now() - began;
      const isUsable = (other: string): boolean => this.discover && mayFollow(other, url);
      return { ms, named: nodes.map((node) => node.url).filter(isUsable), standby: standby.filter(isUsable) };
    };
    return once()
      .then(once)
      .catch(() => undefined);
  }

  /** Puts the fastest nodes first. Among about equal ones the cluster's order counts, which spreads the load. */
  async rank(): Promise<void> {
    this.#rankAt = performance.now() + RANK_EVERY_MS;
    const token = await this.currentToken();

    const found = new Map<string, Probe>();
    const probe = async (url: string): Promise<void> => {
      const answer = await this.#probe(token, url);
      if (answer) found.set(url, answer);
    };
    const known = this.order;
    await Promise.all(known.filter((url) => !this.#standby.includes(url)).map(probe));
    if (found.size === 0) await Promise.all(this.#standby.map(probe));

    const named = [...new Set([...found.values()].flatMap((one) => one.named))];
    await Promise.all(named.filter((url) => !known.includes(url)).map(probe));
    if (found.size === 0) return;
    const equal = Math.min(...[...found.values()].map((one) => one.ms)) * 1.5 + 5;
    const cost = (url: string): number => Math.max(found.get(url)?.ms ?? 9 * PROBE_MS, equal);
    this.#standby = [...new Set([...found.values()].flatMap((one) => one.standby))];
    const urls = new Set([...named, ...this.seeds, ...found.keys(), ...this.#standby]);
    this.order = [...urls].sort((a, b) => cost(a) - cost(b));
  }

  /** One try. The answer is read to its end, so that a node that stalls in the middle counts as failed. */
  async #try<T>(token: string, url: string, request: Request, read: Reader<T>, ms: number): Promise<Answer<T>> {
    const { method, target, headers, body, wait = 0, signal } = request;
    const sent = new Stopwatch();
    const deadline = new Deadline(wait && !request.waitsOut ? signal : undefined).set(ms + wait);
    try {
      const options = { method, headers, signal: deadline.signal };
      const response =
        body instanceof StreamedBody
          ? await body.send(this.fetch.bind(this, token), url + target, options)
          : await this.fetch(token, url + target, { ...options, body });

      const others = response.headers.get("Ringfort-Nodes");
      if (others !== null) this.demote(url, others.split(","));
      const isAnswer =
        response.ok || response.status === 300 || response.status === 304 || (request.isForApp && isFromApp(response));
      if (!isAnswer) throw await refusal(response);
      const answer = {
        status: response.status,
        headers: response.headers,
        body: await read(response),
        sent,
        node: url,
      };
      if (request.staysOpen) deadline.set(undefined);
      else deadline.end();
      return answer;
    } catch (error) {
      deadline.end();
      throw error;
    }
  }

  /** Tries node after node until the timeout. */
  async send<T>(asked: Request, read: Reader<T>): Promise<Answer<T>> {
    const request = { ...asked, headers: { ...asked.headers } };
    const what = `${request.method} ${request.target}`;
    let deadline = performance.now() + this.timeout + (request.waitsOut ? (request.wait ?? 0) : 0);
    let isInDoubt = false;

    // All tries share the token, so a failing function cannot interrupt the repeats of a write in doubt.
    // A string is not awaited, because the try would miss an abort that directly follows the call.
    let token = typeof this.token === "string" ? this.token : await this.currentToken(request.signal);
    let isRenewed = false;

    const pauses = new Pauses();
    let url = this.best(pauses);
    for (let tries = 1; ; tries++) {
      const began = performance.now();
      try {
        // A node works on for 0.5 s after a client hangs up.
        return await this.#try(
          token,
          url,
          tries === 1 && request.firstBody ? { ...request, body: request.firstBody } : request,
          read,
          Math.max(600, Math.min(request.each ?? 5000, deadline - began)),
        );
      } catch (cause) {
        if (cause instanceof Refused && cause.code === "too_many_idempotency_keys" && !isInDoubt) {
          // A key that is written this often remembers no further write.
          delete request.headers["Idempotency-Key"];
          request.retry = "once";
          continue;
        }

        // A function may return a new token each time, so only a long poll that outlasts its token again is renewed twice.
        const elapsed = performance.now() - began;
        const wasAccepted = request.retry === "safe" && Boolean(request.wait) && elapsed >= ACCEPTED_AFTER_MS;
        if (mayHaveExpired(request, cause) && (!isRenewed || wasAccepted)) {
          // A long poll or an upload may have used up the timeout.
          if (request.wait && !isRenewed) deadline += elapsed;

          const renewed = await this.currentToken(
            request.signal,
            request.wait ? this.timeout : deadline - performance.now(),
          ).catch((error: unknown) => {
            throw isInDoubt
              ? new UnknownOutcome(`${what}: a repeat was refused with ${cause.message}`, { cause: error })
              : error;
          });

          if (renewed !== token) {
            if (performance.now() >= deadline)
              throw new (isInDoubt ? UnknownOutcome : Unavailable)(
                `${what}: no time was left to use the renewed token`,
              );
            token = renewed;
            isRenewed = true;
            continue;
          }
        }

        if (cause instanceof Refused && isFinal(cause)) {
          // A download relies on the 412 of its GET, even if the handler has written.
          if (request.method !== "GET" && cause.status < 500 && cause.problem.outcome === "unknown")
            throw new UnknownOutcome(`${what}: ${cause.message}`, { cause });
          throw isInDoubt
            ? new UnknownOutcome(`${what}: a repeat was refused with ${cause.message}`, { cause })
            : cause;
        }
        const sourceError = request.body instanceof StreamedBody && request.body.sourceError;
        if (sourceError) {
          throw isInDoubt
            ? new UnknownOutcome(`${what}: a repeat could not read the source`, { cause: sourceError })
            : sourceError;
        }
        // Each repeat would count towards a rollback of the app.
        if (request.isForApp && request.retry === "safe" && cause instanceof Refused && cause.status === 500)
          throw cause;
        this.demote(url);
        pauses.note(url, cause);
        if (request.retry !== "safe" && !isInDoubt && mayHaveApplied(request, cause)) {
          isInDoubt = true;
          if (request.retry !== "upload")
            deadline = request.retry === "once" ? began : Math.min(deadline, began + REPEAT_WITHIN_MS);
        }
        // One long try would otherwise leave no time for the next node.
        if (request.retry === "upload" && tries <= this.order.length) deadline += performance.now() - began;
        const pause = tries < this.order.length ? 0 : (0.5 + Math.random() / 2) * Math.min(50 * tries, 1000);
        const next = this.best(pauses);
        const left = deadline - performance.now();
        const isHopeless = pauses.left(next) >= left;
        if (!isHopeless) await sleep(Math.max(pauses.left(next), Math.min(pause, left)), request.signal);
        // After the pause, because a hidden tab may have slept for long.
        if (isHopeless || performance.now() >= deadline || request.signal?.aborted) {
          const message = `${what}: the last try, at ${url}, ended with: ${reasonOf(cause)}`;
          throw new (isInDoubt ? UnknownOutcome : Unavailable)(message, { cause });
        }
        url = next;
      }
    }
  }
}
