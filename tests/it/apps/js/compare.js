// Compares the answers of a node that runs `web.js` with those of Node, for the seeds from 1 to SEEDS.

import { isDeepStrictEqual } from "node:util";
import app, { KINDS } from "./web.js";

/** @type {(response: Response) => Promise<import("./web.js").Case[]>} */
async function casesOf(response) {
  if (!response.ok) throw new Error(`status ${response.status}: ${await response.text()}`);
  return response.json();
}

const [base, token, seeds = "20", only = ""] = process.argv.slice(2);
if (!base || !token || !/^[1-9]\d*$/.test(seeds)) {
  console.error("usage: node compare.js URL TOKEN [SEEDS [KIND]]");
  process.exit(64);
}

let count = 0;
let differences = 0;
let refusals = 0;
const kinds = Object.keys(KINDS).filter((kind) => kind.startsWith(only));
// As in an app.
process.env.TZ = "UTC";

for (const [seed, kind] of Array.from({ length: Number(seeds) }, (_, at) =>
  kinds.map((kind) => [at + 1, kind]),
).flat()) {
  const request = new Request(new URL(`/app/web?seed=${seed}&kind=${kind}`, base), {
    headers: { authorization: `Bearer ${token}` },
  });
  const expected = await casesOf(await app.fetch(request));
  const actual = await casesOf(await fetch(request));
  count += expected.length;
  for (const [index, wanted] of expected.entries()) {
    if (isDeepStrictEqual(actual[index], wanted)) continue;
    if (wanted.name.endsWith("OrRefused") && actual[index]?.result === "refused") {
      refusals++;
      continue;
    }

    differences++;
    console.log(`seed ${seed}, ${wanted.name} ${JSON.stringify(wanted.input)}`);
    console.log(`  Node:     ${JSON.stringify(wanted.result)}\n  Ringfort: ${JSON.stringify(actual[index]?.result)}`);
  }
}
console.log(`${count} cases, ${refusals} refused, ${differences} differences`);
process.exitCode = differences > 0 ? 1 : 0;
