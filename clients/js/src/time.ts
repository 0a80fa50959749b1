// Waits, and measures time without trust in the date of this device.

/** Ends early when the signal aborts. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const end = (): void => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, signal?.aborted ? 0 : ms);
    signal?.addEventListener("abort", end);
  });
}

/** Aborts its `signal` when the outer one aborts, or when the time of the last `set` is over. */
export class Deadline {
  readonly #controller = new AbortController();
  readonly signal = this.#controller.signal;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(readonly outer?: AbortSignal) {
    outer?.addEventListener("abort", this.end);
  }

  set(ms: number | undefined): this {
    clearTimeout(this.#timer);
    if (ms !== undefined) this.#timer = setTimeout(this.end, ms);
    return this;
  }

  readonly end = (): void => {
    clearTimeout(this.#timer);
    this.outer?.removeEventListener("abort", this.end);
    this.#controller.abort();
  };
}

export class Stopwatch {
  readonly #steady = performance.now();
  readonly #wall = Date.now();

  /** Never too little: the steady clock stands still while a device sleeps, and the wall clock can be set back. */
  elapsed(): number {
    return Math.max(performance.now() - this.#steady, Date.now() - this.#wall);
  }
}

/** A value lives for at least `ms` from the start of the stopwatch. */
export class Lifetime {
  constructor(
    readonly since: Stopwatch,
    readonly ms: number,
  ) {}

  left(): number {
    return this.ms - this.since.elapsed();
  }

  isCertain(): boolean {
    return this.left() > 0;
  }

  /** By the clock of this device, so that a program can compare it with `Date.now()`. */
  asField(): { expires?: Date } {
    return this.ms === Infinity ? {} : { expires: new Date(Date.now() + this.left()) };
  }
}
