"""Uses the data routes with Python's standard library: python3 tour.py URL TOKEN"""

import http.client
import json
import sys
import urllib.parse

url, token = sys.argv[1:]
connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=60)


def call(status, method, path, document=None, headers=()):
    """Returns the response's document and ETag."""
    fields = {"Authorization": f"Bearer {token}", "Content-Type": "application/json", **dict(headers)}
    connection.request(method, path, document and json.dumps(document), fields)
    response = connection.getresponse()
    body = response.read()
    assert response.status == status, (method, path, response.status, body)
    assert int(response.getheader("Content-Length", "0")) == len(body)
    return body and json.loads(body), response.getheader("ETag")


# First on its connection, so that the fast path answers it.
assert call(200, "GET", "/v1/kv/tour")[0]["keys"] == []
assert call(200, "PUT", "/v1/kv/tour/a", {"n": 1})[0]["outcome"] == "ok"
value, etag = call(200, "GET", "/v1/kv/tour/a")
assert value == {"n": 1}
call(304, "GET", "/v1/kv/tour/a", headers={"If-None-Match": etag})

ops = [{"op": "put", "bucket": "tour", "key": key, "value": 2} for key in "bc"]
batch, _ = call(200, "POST", "/v1/batch", {"ops": ops})
assert [result["status"] for result in batch["results"]] == [200, 200]

keys, after = [], ""
while after is not None:
    page, _ = call(200, "GET", "/v1/kv/tour?limit=2&after=" + urllib.parse.quote(after))
    keys += [entry["key"] for entry in page["keys"]]
    after = page["next"]
assert keys == ["a", "b", "c"]

call(200, "DELETE", "/v1/kv/tour/a")
assert call(404, "GET", "/v1/kv/tour/a")[0]["code"] == "no_such_key"
print("done")
