// The types of a Ringfort app. `web.d.ts` has those of the Web APIs.

declare namespace Ringfort {
  /** The default export of an app. */
  interface App {
    fetch(request: Request, ctx: Context): Response | Promise<Response>;
  }

  /** With Hono this is `c.env`: `new Hono<{ Bindings: Ringfort.Context }>()`. */
  interface Context {
    /** Verified from a fleet's token. `claims` has all of its claims, and is not enumerable. */
    readonly device: { fleet: string; id: string; readonly claims: Record<string, unknown> } | null;
    /** Signed in to the app's pages. Store data under `id`, because a name can be reused. */
    readonly user: { id: string; name: string; scopes: string[]; groups: string[] } | null;
    /** Anybody else on a public path. All three are null for a token with the scope `data`, and in a job. */
    readonly visitor: { address: string } | null;
    /** The version in app.toml. */
    readonly version: string;

    /** JSON arrives parsed, text as a string, and all else as a Uint8Array. Null if there is no value. */
    get<T = unknown>(bucket: string, key: string): Promise<{ value: T; etag: string } | null>;
    /** One page in key order. It is empty only at the end; pass `next` as `after` until it is null. A key that is not UTF-8 is a Uint8Array. */
    list<T = unknown>(
      bucket: string,
      options?: ListOptions,
    ): Promise<{ entries: { key: string; value: T; etag: string; at: string }[]; next: string | null }>;
    /** Stores a string as text, bytes, a Blob or a `body` as they are, and all else as JSON. Returns when it is on disk. Only a strong bucket gives the new ETag. */
    put(bucket: string, key: string, value: unknown, options?: WriteOptions): Promise<{ etag: string | null }>;
    delete(bucket: string, key: string, options?: Pick<WriteOptions, "ifMatch" | "idempotencyKey">): Promise<void>;
    /** The version in force now or at that time. `final` says that the answer for that time never changes. */
    document<T = unknown>(
      name: string,
      options?: { at?: string | number | Date },
    ): Promise<{ value: T; version: number; final: boolean } | null>;
    /** Any route below /v1/, for the buckets and documents in app.toml. Unlike the others, it returns a refusal. */
    request(method: string, path: string, body?: unknown, headers?: Record<string, string>): Promise<Response>;
    /** Runs a method of an object. A repeat with the same `once` key returns the first result. */
    call<T = unknown>(
      className: string,
      id: string,
      method: string,
      argument?: unknown,
      options?: { once?: string | null },
    ): Promise<T>;
    /** Puts a job, and returns its id. A repeat with the same `once` key puts no second one. */
    enqueue(queue: string, value: unknown, options?: JobOptions & { once?: string }): Promise<string>;
    /** Like `enqueue`, and also says whether an earlier put with that `once` key has made the job. */
    putJob(
      queue: string,
      value: unknown,
      options?: JobOptions & { once?: string },
    ): Promise<{ id: string; duplicate: boolean }>;
    /** Calls a server in app.toml. The body is a value as for `put`, or a form. Any status is returned. */
    fetch(server: string, path?: string, init?: FetchOptions & { signal?: AbortSignal }): Promise<Response>;
    /** Return it, and the node streams the changes below a prefix as server-sent events. The prefix ends with a slash, or is empty. */
    live(bucket: string, prefix: string): Response;
    /** Return it, and the node serves the file with its ranges. `download` makes a browser save it under that name. */
    file(bucket: string, key: string, options?: { download?: string }): Response;
    /** This site's value of a secret in app.toml. Throws if none is set. */
    secret(name: string): string;
    secret(name: string, options: { optional: boolean }): string | null;
    /** Raises or ends an alarm that app.toml declares, for the whole cluster. */
    alarm(name: string, on: boolean): void;
  }

  interface FetchOptions {
    method?: string;
    headers?: Record<string, string>;
    body?: unknown;
  }

  /** The default export of a test file. */
  type Tests = Record<string, (t: Test) => void | Promise<void>>;

  interface Test {
    /** Reads and writes with an admin's rights. */
    readonly ctx: Omit<Context, "fetch" | "alarm" | "live" | "file" | "secret">;
    /** Sends a request to the node as an admin. The body is a value as for `ctx.put`. */
    fetch(path: string, init?: FetchOptions): Promise<Response>;
    device(fleet: string, id: string, claims?: Record<string, unknown>): Pick<Test, "fetch">;
    /** A browser on the app's pages. The default scope is `app`. */
    user(name: string, rights?: { scopes?: string[]; groups?: string[] }): Pick<Test, "fetch">;
    visitor(): Pick<Test, "fetch">;
    /** Replaces the random value with which each secret begins. */
    secret(name: string, value: string): Promise<void>;
    /** Responds for a server of app.toml, with a Response or a value. `Response.error()` breaks the connection. */
    server(name: string, mock: (request: Request) => unknown): void;
    /** Moves the clock, as by "2h", and returns when the due timers of objects have run. */
    advance(duration: string): Promise<void>;
    object<State = any>(
      className: string,
      id: string,
    ): Promise<{ state: State; wake_at: string | null; alarms: string[]; last_failure: { error: string } | null }>;
    /** Repeats the check for up to 15 s, and returns its first true result. */
    until<T>(check: () => T | Promise<T>): Promise<NonNullable<T>>;
    /** Compares deeply. */
    equal(actual: unknown, expected: unknown): void;
    ok(value: unknown, message?: string): void;
  }

  interface ListOptions {
    prefix?: string;
    /** Only keys from this one on. */
    from?: string;
    /** Only keys before this one. */
    before?: string;
    /** The `next` of the page before. */
    after?: string | null;
    limit?: number;
    /** Begins with the last key. */
    reverse?: boolean;
    /** False leaves `value` and `etag` out. */
    values?: boolean;
  }

  /** The first parameter of a method. Its changes commit together when the method returns. */
  interface Me<State = unknown> extends Pick<Context, "get" | "list" | "document"> {
    readonly id: string;
    /** The cluster's time in milliseconds since 1970. */
    readonly now: number;
    get state(): State;
    /** Null removes the object. */
    set state(state: State | null);
    /** When `wake` runs. */
    get wakeAt(): number | null;
    set wakeAt(time: number | Date | null);
    /** Stores a value at least once after the commit. Give each value its own key. */
    put(bucket: string, key: string, value: unknown): void;
    /** Puts a job if, and only if, this call commits. */
    enqueue(queue: string, value: unknown, options?: JobOptions): void;
    /** Raises or ends an alarm that app.toml declares, for this object. */
    alarm(name: string, on: boolean): void;
  }

  /** The first parameter of a task. `key` is the same for all tries of a run, and `fence` rises with each. */
  interface Run {
    name: string;
    tick: string;
    fence: number;
    try: number;
    key: string;
  }

  /** A consumer gets a list of these. It returns nothing, or `{ refused: [{ id, why }] }`. */
  interface Event<Data = unknown> {
    id: string;
    type: "ringfort.put" | "ringfort.delete";
    bucket: string;
    /** The key. */
    subject: string;
    time: string;
    version: string;
    op?: string;
    /** It comes from a copy of the whole bucket, as for a new or restored sink. */
    copy?: boolean;
    datacontenttype?: string;
    data?: Data;
    data_base64?: string;
  }

  /** The first parameter of a queue's export. The try fails if that throws, or returns a Response that is not ok. */
  interface Job<Value = unknown> {
    id: string;
    group: string | null;
    /** From 1. */
    try: number;
    tries: number;
    /** RFC 3339, if the job has a TTL. */
    expires_at?: string;
    /** Only for the export that a queue names as `dead`, like the last `error` of a worker. */
    cause?: "expired" | "failed" | "abandoned";
    error?: string;
    value: Value;
  }

  /** Durations are texts such as "30s". */
  interface JobOptions {
    /** Jobs of one group keep their order. */
    group?: string;
    delay?: string;
    /** Includes the delay. */
    ttl?: string;
    tries?: number;
    backoff?: string;
  }

  interface WriteOptions {
    /** Such as "30d". */
    ttl?: string;
    /** Only if the key still has this ETag. */
    ifMatch?: string;
    ifAbsent?: boolean;
    contentType?: string;
    idempotencyKey?: string;
  }
}

/** A refusal of the store, with the status and code of the HTTP API. */
declare class RingfortError extends Error {
  readonly status: number;
  readonly code: string;
}
