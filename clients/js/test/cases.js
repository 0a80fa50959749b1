// The tests. They run in Node and in Chromium, in this order, against one cluster.

import { Client } from "../dist/index.js";
import { cases as answers } from "./answers.js";
import { cases as app } from "./app.js";
import { cases as calls } from "./calls.js";
import { cases as cluster } from "./cluster.js";
import { cases as expiry } from "./expiry.js";
import { cases as files } from "./files.js";
import { cases as queues } from "./queues.js";
import { cases as tokens } from "./tokens.js";
import { cases as types } from "./types.js";

// `cluster` comes last, because it kills a node.
const cases = { ...types, ...answers, ...expiry, ...calls, ...files, ...queues, ...app, ...tokens, ...cluster };

/** Runs `extraCases` and all shared cases, and tells the runner at `base` how they ended. */
export async function run(base, extraCases = {}) {
  const setup = await (await fetch(`${base}/setup`)).json();
  const db = new Client({ url: setup.urls, token: setup.token });
  const results = [];
  for (const [name, test] of Object.entries({ ...extraCases, ...cases })) {
    if (!name.includes(setup.only)) continue;
    const tried = test({ ...setup, base, db, kill: () => fetch(`${base}/kill`, { method: "POST" }) });
    results.push({
      name,
      error: await tried.then(
        () => null,
        (error) => error.stack ?? String(error),
      ),
    });
  }
  await fetch(`${base}/results`, { method: "POST", body: JSON.stringify(results) });
}
