"""A bucket `b` of S3 in memory, with planted faults. It checks no signature; `tests/run --long s3` uses a real server.

Usage: s3_mock.py PORT
  PUT /faults   a list of {"on": OPERATION, "times": N} with `status`, `code`, `region`, `skew_s`, `keep` (bytes), or `cut`
  PUT /traits   how the bucket behaves, as an object with any of:
                  versioned, locked   it keeps versions; it refuses to delete them
                  encryption          the server-side encryption that its policy demands
                  body_max            the largest request that it accepts
                  page                the most objects in a page of a listing; 2 by default
                  server              `minio` or `rclone`, for their deviations from Amazon's API
  GET /state    the visible objects, the stored ones, the open uploads, the completed ones, the faults that are left,
                and the number of requests so far
"""
import base64
import hashlib
import http.server
import json
import re
import sys
import time
import uuid
from urllib.parse import parse_qsl, urlsplit

PAGE = 2
PART_MIN = 5 << 20
LOCKED_UNTIL = "2100-01-01T00:00:00.000Z"


def element(name, *children):
    return f"<{name}>{''.join(map(str, children))}</{name}>"


class Server(http.server.ThreadingHTTPServer):
    def __init__(self, port=0):
        super().__init__(("127.0.0.1", port), Handler)
        self.uploads, self.completed, self.faults, self.traits = {}, [], [], {}
        self.requests = 0
        # For each key, the bodies by version id, the oldest first. A delete marker has the body None.
        self.versions = {}

    @property
    def objects(self):
        newest = {key: [*bodies.values()][-1] for key, bodies in self.versions.copy().items() if bodies}
        return {key: body for key, body in newest.items() if body is not None}

    def add_version(self, key, body):
        """Returns the headers of the response."""
        version = str(uuid.uuid4()) if self.traits.get("versioned") else "null"
        self.versions.setdefault(key, {})[version] = body
        return {} if version == "null" else {"x-amz-version-id": version}


class Handler(http.server.BaseHTTPRequestHandler):
    def serve(self):
        url, self.fault = urlsplit(self.path), {}
        self.query, self.key = dict(parse_qsl(url.query, keep_blank_values=True)), url.path[len("/b/"):]
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        store = self.server

        if url.path == "/faults":
            store.faults = json.loads(self.body)
            return self.respond(200)
        if url.path == "/traits":
            store.traits = json.loads(self.body)
            return self.respond(200)
        if url.path == "/state":
            objects = [key for key in sorted(store.objects) if "increments/" not in key]
            state = {"objects": objects, "uploads": len(store.uploads), "completed": store.completed}
            state["requests"] = store.requests
            stored = sorted(key for key, bodies in store.versions.copy().items() if bodies)
            state["stored"] = [key for key in stored if "increments/" not in key]
            state["increments"] = [key for key in stored if "increments/" in key]
            return self.respond(200, json.dumps(state | {"faults": sum(it["times"] for it in store.faults)}))

        store.requests += 1
        operation = self.operation()
        self.fault = next((it for it in store.faults if it["on"] == operation and it["times"]), {"times": 1})
        self.fault["times"] -= 1
        if "code" in self.fault:
            return self.refuse(self.fault["status"], self.fault["code"])
        if len(self.body) > store.traits.get("body_max", len(self.body)):
            return self.respond(413, "<html>too large</html>")
        if operation in ("create", "put") and self.headers["x-amz-server-side-encryption"] != store.traits.get("encryption"):
            return self.refuse(403, "AccessDenied")
        if "uploadId" in self.query and self.query["uploadId"] not in store.uploads:
            return self.refuse(404, "NoSuchUpload")
        getattr(self, operation)(store)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def operation(self):
        if "uploadId" in self.query:
            return {"PUT": "part", "POST": "complete", "DELETE": "abort"}[self.command]
        if "uploads" in self.query:
            return {"POST": "create", "GET": "uploads"}[self.command]
        if "versions" in self.query:
            return "versions"
        if self.command == "DELETE" and "versionId" in self.query:
            return "delete_version"
        return self.command.lower() if self.key else "list"

    def respond(self, status, body="", headers=None):
        """With the fault `cut`, the request has had its effect and only half of the response arrives."""
        body = body.encode() if isinstance(body, str) else body
        if "cut" in self.fault and not body:
            return
        self.send_response_only(status)
        self.send_header("Date", self.date_time_string(time.time() + self.fault.get("skew_s", 0)))
        self.send_header("Content-Length", len(body))
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body[:len(body) // 2] if "cut" in self.fault else body)

    def refuse(self, status, code):
        error = element("Error", element("Code", code), element("Region", self.fault.get("region", "")))
        self.respond(status, '<?xml version="1.0" encoding="UTF-8"?>\n  \n' + error)

    def list(self, store):
        after = self.query.get("continuation-token", "").removeprefix("+/= ")
        keys = [key for key in sorted(store.objects) if key.startswith(self.query["prefix"]) and key > after]
        page, objects = store.traits.get("page", PAGE), store.objects
        rows = [element("Contents", element("Key", key), element("Size", len(objects.get(key, b"")))) for key in keys[:page]]
        token = element("NextContinuationToken", "+/= ", keys[page - 1]) if keys[page:] else ""
        self.respond(200, element("ListBucketResult", element("IsTruncated", json.dumps(bool(token))), token, *rows))

    def versions(self, store):
        if store.traits.get("server") == "rclone":
            return self.refuse(501, "NotImplemented")
        entries = [(key, version, body) for key, bodies in sorted(store.versions.copy().items())
                   if key.startswith(self.query["prefix"]) for version, body in reversed(bodies.copy().items())]
        ids = [entry[:2] for entry in entries]
        after = self.query.get("key-marker"), self.query.get("version-id-marker")
        entries = entries[ids.index(after) + 1:] if after in ids else entries

        # A page of three has a delete marker between two versions.
        page, rows = entries[:store.traits.get("page", PAGE) + 1], []
        for key, version, body in page:
            fields = element("Key", key), element("VersionId", version), element("Owner", element("ID", "site"))
            rows.append(element("DeleteMarker", *fields) if body is None else element("Version", *fields, element("Size", len(body))))
        if page != entries:
            rows += element("NextKeyMarker", page[-1][0]), element("NextVersionIdMarker", page[-1][1])
        self.respond(200, element("ListVersionsResult", element("Name", "b"), element("IsTruncated", json.dumps(page != entries)), *rows))

    def uploads(self, store):
        prefix, server = self.query.get("prefix", ""), store.traits.get("server")
        matches = (lambda key: prefix in ("", key)) if server == "minio" else (lambda key: key.startswith(prefix))
        rows = [element("Upload", element("Key", key), element("UploadId", upload))
                for upload, (key, _) in store.uploads.copy().items() if matches(key)]
        if server == "rclone" and not rows:
            return self.refuse(404, "NoSuchUpload")
        self.respond(200, element("ListMultipartUploadsResult", *rows))

    def create(self, store):
        store.uploads[upload := str(uuid.uuid4())] = self.key, {}
        root = "InitiateMultipartUpload" if store.traits.get("server") == "rclone" else "InitiateMultipartUploadResult"
        self.respond(200, element(root, element("UploadId", upload)))

    def part(self, store):
        digest = hashlib.md5(self.body)
        if self.headers["Content-MD5"] != base64.b64encode(digest.digest()).decode():
            return self.refuse(400, "InvalidDigest")
        etag = f'"{digest.hexdigest()}"'
        store.uploads[self.query["uploadId"]][1][self.query["partNumber"], etag] = self.body
        self.respond(200, headers={"ETag": etag})

    def complete(self, store):
        named = re.findall("<PartNumber>(.*?)</PartNumber><ETag>(.*?)</ETag>", self.body.decode())
        parts = [store.uploads[self.query["uploadId"]][1][it] for it in named]
        if any(len(part) < PART_MIN for part in parts[:-1]):
            return self.refuse(400, "EntityTooSmall")
        del store.uploads[self.query["uploadId"]]
        headers = store.add_version(self.key, b"".join(parts)[:self.fault.get("keep")])
        store.completed.append(self.key)
        self.respond(200, element("CompleteMultipartUploadResult", element("Key", self.key)), headers)

    def abort(self, store):
        del store.uploads[self.query["uploadId"]]
        self.respond(204)

    def put(self, store):
        self.respond(200, headers=store.add_version(self.key, self.body))

    def find_version(self, store):
        """The id and the body of the requested version."""
        bodies = store.versions.get(self.key, {})
        version = self.query.get("versionId") or next(reversed(bodies), None)
        return version, bodies.get(version)

    def get(self, store):
        first, (_, body) = int(self.headers.get("Range", "0").strip("bytes=-")), self.find_version(store)
        if body is None:
            return self.refuse(404, "NoSuchKey")
        self.respond(206 if first else 200, body[first:])

    def head(self, store):
        version, body = self.find_version(store)
        headers = {} if version == "null" else {"x-amz-version-id": version}
        if store.traits.get("locked"):
            headers["x-amz-object-lock-retain-until-date"] = LOCKED_UNTIL
        self.respond(404 if body is None else 200, headers=headers)

    def delete(self, store):
        if store.traits.get("versioned"):
            return self.respond(204, headers=store.add_version(self.key, None) | {"x-amz-delete-marker": "true"})
        store.versions.pop(self.key, None)
        self.respond(204)

    def delete_version(self, store):
        version, body = self.find_version(store)
        if store.traits.get("locked") and body is not None:
            return self.refuse(400, "InvalidRequest")
        store.versions[self.key].pop(version, None)
        self.respond(204)


if __name__ == "__main__":
    Server(int(sys.argv[1])).serve_forever()
