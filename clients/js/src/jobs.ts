// A job that was taken from a queue, and how a worker sees it through.

import { isPlannedStop, isTransient } from "./blame.js";
import { encode, kindOf } from "./encode.js";
import { Refused, TokenError } from "./errors.js";
import { Loss } from "./loss.js";
import type { Nodes, Request } from "./nodes.js";
import { pauseAfter } from "./pauses.js";
import { noContent } from "./readers.js";
import { checked, duration, target, termOf } from "./target.js";
import { Lifetime, Stopwatch, sleep } from "./time.js";
import { type Row, hasValue, valueIn } from "./values.js";

/** One try of a job. Its methods throw `Refused` with `stale_receipt` if the job is no longer yours. */
export interface Job<T = unknown> {
  id: string;
  group: string | undefined;
  /** From 1 to `tries`. */
  try: number;
  tries: number;
  value: T;
  done: () => Promise<void>;
  /** The job is tried again after its back-off, or after `delay`. With `retry: false` it is dead at once. */
  fail: (error?: unknown, options?: { delay?: number; retry?: boolean }) => Promise<void>;
  /** Gives the try back. The job is ready again after a second. */
  release: () => Promise<void>;
  /** Begins the lease anew, by default with the same length. */
  extend: (lease?: number) => Promise<void>;
}

/** `lost` aborts when the lease has ended, or an extension was refused. Another worker may have the job then. */
export type Handler<T = unknown> = (job: Job<T>, lost: AbortSignal) => unknown;

export interface Taken<T> extends Pick<Job<T>, "id" | "group" | "try" | "tries" | "value"> {
  receipt: string;
  start_within_ms: number;
}

/** Gives the next job if it has leased one. */
type Report<T> = () => Promise<Lease<T> | void>;

/** A node keeps no more of an error. */
const ERROR_BYTES_MAX = 1024;
/** Keeps a loop slow if its requests fail at once. */
const PAUSE_MS_MIN = 100;

function textOf(error: unknown): string {
  try {
    const text = kindOf(error) === "Object" && !(error instanceof Error) ? JSON.stringify(error) : String(error);
    // A node would refuse half of a surrogate pair, which the encoder replaces.
    const bytes = new TextEncoder().encode(text);
    // `stream` leaves out a character that is cut.
    return new TextDecoder().decode(bytes.subarray(0, ERROR_BYTES_MAX), { stream: true });
  } catch {
    return "an error that has no text";
  }
}

export async function takenIn<T>(response: Response): Promise<Taken<T>[]> {
  const { jobs } = (await response.json()) as { jobs?: (Row & Taken<unknown>)[] };
  if (!Array.isArray(jobs) || !jobs.every((row) => row.receipt && hasValue(row)))
    throw new Error("the answer has no list of jobs, so it is not from Ringfort");
  return Promise.all(
    jobs.map(async (row) => ({ ...row, group: row.group ?? undefined, value: (await valueIn(row)) as T })),
  );
}

/** Reads the answer to a report with `next`. */
async function nextIn<T>(response: Response): Promise<Taken<T> | void> {
  if (response.status !== 200) return noContent(response);

  const jobs = await takenIn<T>(response);
  if (jobs.length !== 1) throw new Error(`the answer has ${jobs.length} jobs, so it is not from Ringfort`);
  return jobs[0];
}

/** The take that a worker adds to its reports, as their field `next`. */
export class NextTake {
  constructor(
    readonly group: string | undefined,
    readonly lease: number,
  ) {}

  asField(): object {
    // The same text as in the query of a take, which also accepts a number.
    const group = this.group === undefined ? undefined : termOf(this.group, "group");
    return { next: { group, lease: duration(this.lease) } };
  }
}

export class Lease<T> {
  readonly job: Job<T>;
  readonly #receipt: string;
  readonly #loss = new Loss();
  #lifetime: Lifetime;
  #isReported = false;

  constructor(
    readonly nodes: Nodes,
    readonly queue: string,
    { receipt, id, group, try: nth, tries, value }: Taken<T>,
    ms: number,
    readonly start: Lifetime,
    readonly origin: "take" | "report" = "take",
  ) {
    this.#receipt = receipt;
    this.#lifetime = new Lifetime(new Stopwatch(), ms);
    this.job = {
      id,
      group,
      try: nth,
      tries,
      value,
      done: () => this.#report("done", {}),
      fail: async (error = "", options = {}) =>
        this.#report("fail", { error: textOf(error), delay: duration(checked(options).delay), retry: options.retry }),
      release: () => this.#report("release", {}),
      extend: (lease) => this.#extend(lease),
    };
  }

  /** Returns the next job if the report has leased one. */
  async run(
    handle: Handler<T>,
    onError: (error: unknown) => void,
    next: NextTake,
    stop?: AbortSignal,
  ): Promise<Lease<T> | undefined> {
    const ended = new AbortController();
    void this.#keep(ended.signal, onError);
    void this.#watch(ended.signal);

    try {
      const report = await this.#attempt(handle, onError, next, stop);
      if (!report) return;

      do {
        try {
          return (await report()) ?? undefined;
        } catch (error) {
          onError(error);
          if (error instanceof Refused) return;
          await sleep(Math.max(pauseAfter(error), PAUSE_MS_MIN), stop);
        }
      } while (!stop?.aborted);
    } finally {
      ended.abort();
    }
  }

  /** Runs the function if the job may start, and returns the report that is due. */
  async #attempt(
    handle: Handler<T>,
    onError: (error: unknown) => void,
    next: NextTake,
    stop?: AbortSignal,
  ): Promise<Report<T> | undefined> {
    const release = () => this.job.release();
    if (this.origin === "report" && stop?.aborted) return release;

    if (!this.start.isCertain()) {
      onError(new Error("the job reached its worker after its TTL or its lease"));
      return release;
    }

    let report = () => this.#finish("done", {}, next, stop);
    try {
      const result = await handle(this.job, this.#loss.signalFor(handle));
      if (kindOf(result).endsWith("Generator")) throw new TypeError("the function is a generator, which nothing runs");
      if (this.#isReported) return undefined;
    } catch (error) {
      if (isPlannedStop(error, stop)) return release;

      onError(error);

      // Even if the outage has outlasted the lease: the receipt is valid until the next take.
      if (isTransient(error, { queue: this.queue, group: this.job.group })) return release;
      report = () => this.#finish("fail", { error: textOf(error === undefined ? "" : error) }, next, stop);
    }

    if (this.#loss.reasonToGiveUp) {
      onError(this.#loss.reasonToGiveUp);
      return undefined;
    }

    return report;
  }

  async #finish(verb: string, fields: object, next: NextTake, stop?: AbortSignal): Promise<Lease<T> | void> {
    // Only the first attempt asks for a job, because a lost answer may have leased one.
    if (!this.#isReported && !stop?.aborted) {
      try {
        return await this.#reportAndTake(verb, fields, next);
      } catch (error) {
        // Only the take may have been refused, for example because the token lacks the right to it.
        if (!(error instanceof Refused) || error.code === "stale_receipt") throw error;
      }
    }

    await this.#report(verb, fields);
  }

  async #reportAndTake(verb: string, fields: object, next: NextTake): Promise<Lease<T> | undefined> {
    this.#isReported = true;
    const plain = { receipt: this.#receipt, ...fields };
    const request: Request = {
      method: "POST",
      target: target(["queue", this.queue, verb]),
      retry: "repeat",
      ...(await encode(plain)),
      firstBody: (await encode({ ...plain, ...next.asField() })).body,
    };

    const { body: taken, sent } = await this.nodes.send(request, nextIn<T>);
    if (!taken) return undefined;
    return new Lease(this.nodes, this.queue, taken, next.lease, new Lifetime(sent, taken.start_within_ms), "report");
  }

  async #keep(ended: AbortSignal, onError: (error: unknown) => void): Promise<void> {
    // A slow response has used up part of the lease, so the first extension may be due earlier.
    let latest = this.start.left() / 3;
    for (let pause = 0; ; latest = Infinity) {
      const due = Math.min(latest, this.#lifetime.ms / 3 - this.#lifetime.since.elapsed());
      await sleep(Math.max(pause, due), ended);
      if (ended.aborted || this.#loss.reasonToGiveUp) return;
      try {
        await this.#extend(undefined, ended);
        pause = 0;
      } catch (error) {
        if (error instanceof Refused) return this.#lose(ended, error);
        if (error instanceof TokenError) onError(error);
        pause = Math.max(pauseAfter(error), PAUSE_MS_MIN);
      }
    }
  }

  /** Apart from `#keep`, whose request may hang for longer than the lease. */
  async #watch(ended: AbortSignal): Promise<void> {
    while (!ended.aborted && this.#lifetime.isCertain()) await sleep(this.#lifetime.left(), ended);
    this.#lose(ended, "its lease has ended");
  }

  #lose(ended: AbortSignal, cause: unknown): void {
    if (ended.aborted || this.#isReported) return;

    const reason = new Error(`the worker has lost the job ${this.job.id}`, { cause });
    if (cause instanceof Refused) this.#loss.confirm(reason);
    else this.#loss.suspect(reason);
  }

  async #report(verb: string, fields: object): Promise<void> {
    this.#isReported = true;
    await this.#send(verb, fields, { retry: "repeat" });
  }

  async #extend(ms = this.#lifetime.ms, signal?: AbortSignal): Promise<void> {
    // A frozen node must leave time to ask another.
    const each = Math.min(5000, this.#lifetime.ms / 3);
    this.#lifetime = new Lifetime(
      await this.#send("extend", { lease: duration(ms) }, { retry: "safe", each, signal }),
      ms,
    );
  }

  async #send(verb: string, fields: object, how: Pick<Request, "retry" | "each" | "signal">): Promise<Stopwatch> {
    const encoded = await encode({ receipt: this.#receipt, ...fields });
    return (
      await this.nodes.send(
        { method: "POST", target: target(["queue", this.queue, verb]), ...how, ...encoded },
        noContent,
      )
    ).sent;
  }
}
