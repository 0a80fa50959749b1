// The `t` of a test in `ringfort app test`. The command responds to the paths below /v1/test/, and passes all others to its node.

import { tagOf } from "./clone.js";
import { console } from "./console.js";
import { contentOf, durationMs } from "./context.js";
import { moveClock } from "./date.js";
import { Request } from "./request.js";
import { Response } from "./response.js";
import { isObject } from "./text.js";
import { setTimeout } from "./timers.js";
import { URL } from "./url.js";

/** @typedef {import("./context.js").Context} Context */
/** @typedef {import("./context.js").About} About */
/** @typedef {{ method?: string, headers?: Record<string, string>, body?: unknown }} Init */
/** @typedef {(request: Request) => unknown} Mock */
/** @typedef {{ id: number, server: string, method: string, path: string, headers: string[][], body: string }} MockedRequest */

const UNTIL_MS = 15_000;
const POLL_MS = 25;

/** @type {Set<Error>} One for each `until` or `fetch` that is pending. A process runs one test. */
const openWaits = new Set();

/** @type {(value: unknown) => string} Equal values, and only those, give equal text. */
function canonical(value) {
  if (typeof value === "string") return JSON.stringify(value);
  if (typeof value === "bigint") return `${value}n`;
  if (!isObject(value)) return String(value);
  if (Array.isArray(value)) return `[${value.map(canonical).join(", ")}]`;
  if (value instanceof Date) return `Date ${value.toJSON()}`;
  if (value instanceof Set || value instanceof Map)
    return `${tagOf(value)} [${[...value].map(canonical).sort().join(", ")}]`;
  if (Symbol.iterator in value) return `${tagOf(value)} ${canonical([.../** @type {Iterable<unknown>} */ (value)])}`;
  if (tagOf(value) !== "Object") throw new TypeError(`t.equal cannot compare a ${tagOf(value)}; is an await missing?`);

  return `{ ${Object.keys(value)
    .sort()
    .map((key) => `${canonical(key)}: ${canonical(Reflect.get(value, key))}`)
    .join(", ")} }`;
}

/** @type {(message: string) => Error} */
const failure = (message) => Object.assign(new Error(message), { name: "AssertionError" });

/** @type {<T>(name: string, pending: Promise<T>) => Promise<T>} Fails a test that ends before it. */
function tracked(name, pending) {
  const forgotten = failure(`the test has ended during ${name}; is an await missing?`);
  openWaits.add(forgotten);
  return pending.finally(() => openWaits.delete(forgotten));
}

/** @type {(pending: Promise<Response>) => Promise<unknown>} */
async function jsonOf(pending) {
  const error = new Error();
  const response = await pending;
  const document = /** @type {{ detail?: string }} */ (await response.json());
  if (!response.ok) throw Object.assign(error, { message: document.detail });
  return document;
}

/** @type {(ctx: Context, caller: string) => (path: string, init?: Init) => Promise<Response>} */
const fetchAs =
  (ctx, caller) =>
  async (path, { method = "GET", headers, body } = {}) => {
    if (body !== undefined && /^(GET|HEAD)$/i.test(method)) throw new TypeError("a body needs a method such as POST");
    const { pathname, search } = new URL(path, "http://localhost");
    return tracked("a fetch", ctx.request(method, `/v1/test/${caller}${pathname}${search}`, body, headers));
  };

/** @type {(ctx: Context, mock: Mock | undefined, request: MockedRequest) => Promise<void>} */
async function respond(ctx, mock, { id, server, method, path, headers, body }) {
  if (!mock) console.warn(`the app has called server ${server}, which has no mock; see t.server`);
  const request = new Request(`http://${server}.test${path}`, {
    method,
    headers,
    body: body ? Uint8Array.fromBase64(body) : null,
  });
  const result = mock ? await mock(request) : Response.error();

  const response = result instanceof Response ? result : contentOf(result, undefined);
  const parts = {
    id,
    status: response.status,
    headers: [...response.headers],
    body: (await response.bytes()).toBase64(),
  };
  await jsonOf(ctx.request("POST", "/v1/test/response", parts));
}

/** @type {(ctx: Context, mocks: Map<string, Mock>) => Promise<never>} Rejects if a mock throws. */
const serveMocks = (ctx, mocks) =>
  new Promise((_never, reject) => {
    const serve = async () => {
      for (;;) {
        const request = /** @type {MockedRequest} */ (await jsonOf(ctx.request("POST", "/v1/test/request")));
        respond(ctx, mocks.get(request.server), request).catch(reject);
      }
    };
    serve().catch(reject);
  });

/** @type {(ctx: Context, about: About, mocks: Map<string, Mock>) => object} */
const toolsOf = (ctx, about, mocks) => ({
  ctx,
  fetch: fetchAs(ctx, "owner"),

  /** @type {(fleet: string, id: string, claims?: object) => object} */
  device(fleet, id, claims = {}) {
    if (typeof fleet !== "string" || typeof id !== "string") throw new TypeError("t.device needs a fleet and an id");
    return { fetch: fetchAs(ctx, ["device", fleet, id, JSON.stringify(claims)].map(encodeURIComponent).join("/")) };
  },

  /** @type {(name: string, rights?: object) => object} */
  user(name, rights = {}) {
    if (typeof name !== "string") throw new TypeError("t.user needs a name");
    const document = JSON.stringify({ scopes: ["app"], groups: [], ...rights });
    return { fetch: fetchAs(ctx, ["user", name, document].map(encodeURIComponent).join("/")) };
  },

  visitor: () => ({ fetch: fetchAs(ctx, "visitor") }),

  /** @type {(name: string, value: string) => Promise<void>} */
  async secret(name, value) {
    if (!about.secrets.includes(name)) throw new TypeError("app.toml declares no such secret");
    const response = await tracked("t.secret", ctx.request("PUT", `/v1/app/secrets/${name}`, { value }));
    if (!response.ok) throw new Error(await response.text());
  },

  /** @type {(name: string, mock: Mock) => void} */
  server(name, mock) {
    if (!about.servers.includes(name)) throw new TypeError("app.toml declares no such server");
    mocks.set(name, mock);
  },

  /** @type {(duration: string) => Promise<void>} */
  async advance(duration) {
    moveClock(Number(await jsonOf(ctx.request("POST", "/v1/test/advance", Math.ceil(durationMs(duration) / 1000)))));
  },

  /** @type {(name: string, id: string) => Promise<unknown>} */
  object: (name, id) =>
    jsonOf(ctx.request("GET", `/v1/app/object?class=${encodeURIComponent(name)}&id=${encodeURIComponent(id)}`)),

  /** @type {(check: () => unknown) => Promise<unknown>} */
  async until(check) {
    // A stack loses its callers at the first `await`.
    const late = failure("t.until got no true value in 15 s");
    const poll = async () => {
      for (const end = performance.now() + UNTIL_MS; performance.now() < end;) {
        const value = await check();
        if (value) return value;
        await new Promise((resolve) => setTimeout(resolve, POLL_MS));
      }
      throw late;
    };
    return tracked("t.until", poll());
  },

  /** @type {(actual: unknown, expected: unknown) => void} */
  equal(actual, expected) {
    const [got, wanted] = [actual, expected].map(canonical);
    if (got !== wanted) throw failure(`the values differ\n  actual:   ${got}\n  expected: ${wanted}`);
  },

  /** @type {(value: unknown, message?: string) => void} */
  ok(value, message = "the value is not true") {
    if (value instanceof Promise) throw new TypeError("t.ok got a promise; is an await missing?");
    if (!value) throw failure(message);
  },
});

/** @type {(tests: unknown) => string[]} */
export function testNames(tests) {
  const all = isObject(tests) ? Object.entries(tests) : [];
  if (all.length === 0 || all.some(([, test]) => typeof test !== "function")) {
    throw new TypeError('a test file needs `export default { async "its name"(t) { … } }`');
  }
  return all.map(([name]) => name);
}

/** @type {(tests: unknown, name: string, ctx: Context, about: About) => Promise<string>} Gives the failure, or "". */
export async function runTest(tests, name, ctx, about) {
  const mocks = new Map();
  try {
    await Promise.race([serveMocks(ctx, mocks), Object(tests)[name](toolsOf(ctx, about, mocks))]);
    // Lets the engine report a rejection that the test has not awaited.
    await new Promise((resolve) => setTimeout(resolve, 1));

    const [forgotten] = openWaits;
    if (forgotten) throw forgotten;
    return "";
  } catch (error) {
    return error instanceof Error ? `${error}\n${error.stack}` : `it threw ${String(error)}`;
  }
}
