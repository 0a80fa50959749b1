// What the cases share.

export function same(found, wanted) {
  const [a, b] = [found, wanted].map((one) => JSON.stringify(one));
  if (a !== b) throw new Error(`${a} is not ${b}`);
}

export async function all(items) {
  const found = [];
  for await (const item of items) found.push(item);
  return found;
}

export async function until(holds) {
  for (const end = performance.now() + 60_000; !(await holds()); await new Promise((go) => setTimeout(go, 20))) {
    if (performance.now() > end) throw new Error(`waited in vain: ${holds}`);
  }
}

export async function fails(call, kind) {
  const error = await call.then(
    () => "no error",
    (thrown) => thrown,
  );
  if (!(error instanceof kind)) throw new Error(`${error} is no ${kind.name}`);
  return error;
}

export function collect(items) {
  const found = [];
  const ended = (async () => {
    for await (const item of items) found.push(item);
  })();
  return { found, ended };
}

/** Runs `work` while `change(url, init, realFetch)` answers in place of `fetch`. */
export async function withFetch(change, work) {
  const real = globalThis.fetch;
  globalThis.fetch = (url, init) => change(url, init, real);
  try {
    return await work();
  } finally {
    globalThis.fetch = real;
  }
}
