// Puts jobs into a queue, takes them, and looks after the dead ones.

import { noteRefusedPut } from "./blame.js";
import { encode } from "./encode.js";
import { TokenError, Unavailable, retryAfter } from "./errors.js";
import { type Handler, type Job, Lease, NextTake, takenIn } from "./jobs.js";
import { rowsOf } from "./lists.js";
import type { Nodes, Request } from "./nodes.js";
import { pauseAfter } from "./pauses.js";
import { jsonWith } from "./readers.js";
import { checked, duration, target } from "./target.js";
import { Lifetime, sleep } from "./time.js";
import { uuid7 } from "./uuid.js";
import { type Row, valueIn } from "./values.js";

export interface JobOptions {
  group?: string;
  delay?: number;
  ttl?: number;
  tries?: number;
  backoff?: number;
  /** A repeat with the same key in the same group makes no second job. */
  once?: string;
}

export interface PutResult {
  id: string;
  /** The queue already knew this `once` key, and made no new job. The earlier one may be done or dead. */
  duplicate: boolean;
}

export interface TakeOptions {
  group?: string;
  wait?: number;
  /** 60,000 ms by default. */
  lease?: number;
  limit?: number;
}

export interface WorkOptions extends Omit<TakeOptions, "limit"> {
  /** Once it aborts, the worker finishes its take, which lasts up to `wait` (5,000 ms), and its job. */
  signal?: AbortSignal;
  /** Hears of failed tries, lost jobs and outages in place of the console. */
  onError?: (error: unknown) => void;
}

export interface Counts {
  ready: number;
  running: number;
  delayed: number;
  dead: number;
  displaced: number;
  /** Since when a job has waited for a worker. */
  oldest: Date | undefined;
}

export interface WaitingJob<T = unknown> {
  id: string;
  group: string | undefined;
  value: T;
  state: "ready" | "running" | "delayed";
  /** The error of its last try. */
  error: string | undefined;
  /** The end of its delay, lease or back-off. */
  until: Date | undefined;
}

export interface DeadJob<T = unknown> {
  id: string;
  group: string | undefined;
  value: T;
  cause: "expired" | "failed" | "abandoned";
  error: string | undefined;
  diedAt: Date;
}

type Selection = { id: string } | { group: string };

interface Changed {
  jobs: number;
  /** They stay dead, because their group is full. */
  left: number;
}

/** Keeps a worker slow if something answers at once and names no pause. */
const ROUND_MS = 500;
/** The same default as a node's. */
const LEASE_MS = 60_000;

/** A mistyped `group` would give a job to the wrong worker. */
function only<T extends object>(options: T, names: (keyof T & string)[]): T {
  for (const [name, value] of Object.entries(checked(options))) {
    if (!(names as string[]).includes(name))
      throw new TypeError(`\`${name}\` is none of the options ${names.join(", ")}`);
    if (["delay", "ttl", "backoff", "wait", "lease"].includes(name) && value !== undefined && !Number.isFinite(value))
      throw new TypeError(`\`${name}\` is a number of milliseconds`);
  }
  return options;
}

/** A bucket of kind `queue`. */
export class Queue<T = unknown> {
  readonly #nodes: Nodes;

  constructor(
    nodes: Nodes,
    readonly name: string,
  ) {
    this.#nodes = nodes;
  }

  /** Returns the job's id, or that of the earlier job with this `once` key. A full group throws `Refused`. */
  async put(value: T, options: JobOptions = {}): Promise<string> {
    return (await this.putJob(value, options)).id;
  }

  /** As `put`, and also says whether the put was a duplicate. */
  async putJob(value: T, options: JobOptions = {}): Promise<PutResult> {
    const {
      group,
      delay,
      ttl,
      tries,
      backoff,
      once = uuid7(),
    } = only(options, ["group", "delay", "ttl", "tries", "backoff", "once"]);
    if (typeof once !== "string" || !/^[!-~]([ -~]*[!-~])?$/.test(once))
      throw new TypeError("`once` is one line of ASCII without spaces at its ends");

    const path = target(["queue", this.name], {
      group,
      delay: duration(delay),
      ttl: duration(ttl),
      tries,
      backoff: duration(backoff),
    });
    const { body, headers } = await encode(value);
    const request: Request = {
      method: "POST",
      target: path,
      retry: "repeat",
      headers: { ...headers, "Idempotency-Key": once },
      body,
    };

    // A gateway's own JSON may well have an `id`.
    const answer = await this.#nodes.send(request, jsonWith<PutResult>("duplicate")).catch((error: unknown) => {
      noteRefusedPut(error, { queue: this.name, group: group === undefined ? undefined : String(group) });
      throw error;
    });

    // A generated key can only match an earlier try of this very call.
    return { id: answer.body.id, duplicate: answer.body.duplicate && options.once !== undefined };
  }

  /** Up to `limit` jobs; none if none is ready within `wait`. Nothing extends their leases for you. */
  async take(options: TakeOptions = {}): Promise<Job<T>[]> {
    const end = performance.now() + (only(options, ["group", "wait", "lease", "limit"]).wait ?? 0);
    const { leases, pause } = await this.#take(options);
    if (pause && leases.length === 0) await sleep(Math.max(0, Math.min(pause, end - performance.now())));
    return leases.map(({ job }) => job);
  }

  /**
   * Awaits `handle` for one job after the other, also through outages. A return means done, and a throw a failed try.
   * A planned stop or a transient refusal by Ringfort gives the try back.
   */
  async work(handle: Handler<T>, options: WorkOptions = {}): Promise<void> {
    const {
      group,
      wait = 5000,
      lease = LEASE_MS,
      signal,
      onError = console.error,
    } = only(options, ["group", "wait", "lease", "signal", "onError"]);
    if (typeof handle !== "function") throw new TypeError("give the function for each job first, and then the options");

    const next = new NextTake(group, lease);
    while (!signal?.aborted) {
      const began = performance.now();
      const { leases, pause } = await this.#take({ group, wait, lease }, signal).catch((error: unknown) => {
        if (!(error instanceof Unavailable || error instanceof TokenError)) throw error;
        onError(error);
        return { leases: [], pause: pauseAfter(error) };
      });

      let current = leases[0];
      if (!current) await sleep(Math.max(pause, began + ROUND_MS - performance.now()), signal);
      while (current) current = await current.run(handle, onError, next, signal);
    }
  }

  /** They can be a moment old. */
  async counts(): Promise<Counts> {
    const request: Request = { method: "GET", target: target(["queue", this.name]), retry: "safe" };
    const read = jsonWith<Omit<Counts, "oldest"> & { oldest: string | null }>("displaced");
    const { ready, running, delayed, dead, displaced, oldest } = (await this.#nodes.send(request, read)).body;
    return { ready, running, delayed, dead, displaced, oldest: oldest ? new Date(oldest) : undefined };
  }

  /** The jobs that are not dead. Those in a back-off come before ready ones. Pages are read as you iterate. */
  async *waiting(): AsyncGenerator<WaitingJob<T>> {
    type Listed = Row & Omit<WaitingJob, "until"> & { until?: string };
    for await (const [row, job] of this.#list<Listed>("waiting")) {
      yield { ...job, state: row.state, error: row.error, until: row.until ? new Date(row.until) : undefined };
    }
  }

  /** Ends the back-off or delay of waiting jobs, and returns how many had one. */
  async retryNow(which: Selection): Promise<number> {
    return (await this.#order(["waiting", "retry"], which)).jobs;
  }

  /** The latest deaths first. Pages are read as you iterate. */
  async *dead(): AsyncGenerator<DeadJob<T>> {
    type Listed = Row & Omit<DeadJob, "diedAt"> & { died_at: string };
    for await (const [row, job] of this.#list<Listed>("dead")) {
      yield { ...job, cause: row.cause, error: row.error, diedAt: new Date(row.died_at) };
    }
  }

  /** Each row of a list, with the members that all listed jobs have. */
  async *#list<Listed extends Row & { id: string; group?: string | undefined }>(list: "waiting" | "dead") {
    const request = { segments: ["queue", this.name, list], query: {}, member: "jobs" as const };
    for await (const [row] of rowsOf<Listed>(this.#nodes, request)) {
      yield [row, { id: row.id, group: row.group ?? undefined, value: (await valueIn(row)) as T }] as const;
    }
  }

  /** Puts dead jobs back. */
  retry(which: Selection | { all: true }): Promise<Changed> {
    return this.#order(["dead", "retry"], which);
  }

  /** Removes dead jobs, and returns how many. */
  async drop(which: Selection | { all: true }): Promise<number> {
    return (await this.#order(["dead", "drop"], which)).jobs;
  }

  /** Removes jobs that are not dead, and returns how many. */
  async cancel(which: Selection): Promise<number> {
    return (await this.#order(["cancel"], which)).jobs;
  }

  async #take(
    { group, wait, lease = LEASE_MS, limit }: TakeOptions,
    signal?: AbortSignal,
  ): Promise<{ leases: Lease<T>[]; pause: number }> {
    const path = target(["queue", this.name, "take"], { group, wait: duration(wait), lease: duration(lease), limit });
    // The jobs of a lost answer come again after their lease.
    const { body, headers, sent } = await this.#nodes.send(
      { method: "POST", target: path, retry: "safe", wait, waitsOut: true, signal },
      takenIn<T>,
    );
    const leases = body.map(
      (taken) => new Lease(this.#nodes, this.name, taken, lease, new Lifetime(sent, taken.start_within_ms)),
    );
    return { leases, pause: retryAfter(headers) };
  }

  async #order(below: string[], which: object): Promise<Changed> {
    // A repeat could meet jobs that have come or died meanwhile, so the one try gets all the time.
    const request: Request = {
      method: "POST",
      target: target(["queue", this.name, ...below]),
      retry: "once",
      each: this.#nodes.timeout,
    };
    return (await this.#nodes.send({ ...request, ...(await encode(checked(which))) }, jsonWith<Changed>("left"))).body;
  }
}
