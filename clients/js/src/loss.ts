// Tells a job's function that its job is lost, and knows whether the function could hear it.

/** Each way in which a script can learn that a signal has aborted. */
const SIGNAL_MEMBERS = ["aborted", "reason", "throwIfAborted", "addEventListener", "onabort"];

export class Loss {
  readonly #controller = new AbortController();
  #isWatched = false;
  #isConfirmed = false;
  #reason: Error | undefined;

  /**
   * Why the worker must give the job up, if it must. A function that watches the signal may have returned early.
   * One that does not is done, however late, and its receipt is valid until the next take.
   */
  get reasonToGiveUp(): Error | undefined {
    return this.#isWatched || this.#isConfirmed ? this.#reason : undefined;
  }

  /** The second argument for `handle`. */
  signalFor(handle: (...given: never[]) => unknown): AbortSignal {
    const { signal } = this.#controller;

    // A browser's own functions, such as `fetch`, watch a signal without a trace, so declaring the parameter counts.
    this.#isWatched = handle.length > 1;

    // `length` misses rest and default parameters. A Proxy would not do, because `fetch` accepts only a real signal.
    for (const name of SIGNAL_MEMBERS) {
      Object.defineProperty(signal, name, {
        configurable: true,
        get: (): unknown => {
          this.#isWatched = true;
          return Reflect.get(AbortSignal.prototype, name, signal);
        },
        set: (value: unknown) => {
          this.#isWatched = true;
          Reflect.set(AbortSignal.prototype, name, value, signal);
        },
      });
    }

    return signal;
  }

  /** The lease has ended by this machine's clock. */
  suspect(reason: Error): void {
    this.#reason ??= reason;
    this.#controller.abort(reason);
  }

  /** A node has refused the receipt. */
  confirm(reason: Error): void {
    this.#isConfirmed = true;
    this.suspect(reason);
  }
}
