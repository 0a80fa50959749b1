// Uses the data routes with Node's fetch: node tour.mjs URL TOKEN
import assert from "node:assert/strict";

const [url, token] = process.argv.slice(2);

async function call(status, method, path, body, headers = {}) {
  const response = await fetch(url + path, { method, body, headers: { Authorization: `Bearer ${token}`, ...headers } });
  assert.equal(response.status, status, `${method} ${path}`);
  const text = await response.text();
  return { etag: response.headers.get("ETag"), json: text && JSON.parse(text) };
}

const json = { "Content-Type": "application/json" };
// First on its connection, so that the fast path answers it.
assert.deepEqual((await call(200, "GET", "/v1/kv/tour")).json.keys, []);
assert.equal((await call(200, "PUT", "/v1/kv/tour/a", '{"n":1}', json)).json.outcome, "ok");
const read = await call(200, "GET", "/v1/kv/tour/a");
assert.deepEqual(read.json, { n: 1 });
await call(304, "GET", "/v1/kv/tour/a", undefined, { "If-None-Match": read.etag });

const ops = ["b", "c"].map((key) => ({ op: "put", bucket: "tour", key, value: 2 }));
const batch = await call(200, "POST", "/v1/batch", JSON.stringify({ ops }), json);
assert.deepEqual(
  batch.json.results.map((result) => result.status),
  [200, 200],
);

const keys = [];
for (let after = ""; after !== null;) {
  const page = (await call(200, "GET", `/v1/kv/tour?limit=2&after=${encodeURIComponent(after)}`)).json;
  keys.push(...page.keys.map((entry) => entry.key));
  after = page.next;
}
assert.deepEqual(keys, ["a", "b", "c"]);

await call(200, "DELETE", "/v1/kv/tour/a");
assert.equal((await call(404, "GET", "/v1/kv/tour/a")).json.code, "no_such_key");
console.log("done");
