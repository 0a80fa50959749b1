"""A bucket `b` of S3 in memory, with planted faults. It checks no signature; `tests/run --s3` uses a real server.

Usage: s3_mock.py PORT
  PUT /faults   a list of {"on": OPERATION, "times": N} with `status`, `code`, `region`, `skew_s`, `keep` (bytes), or `cut`
  GET /state    the objects, the open uploads, the completed ones, and the faults that are left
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


def element(name, *children):
    return f"<{name}>{''.join(map(str, children))}</{name}>"


class Server(http.server.ThreadingHTTPServer):
    def __init__(self, port=0):
        super().__init__(("127.0.0.1", port), Handler)
        self.objects, self.uploads, self.completed, self.faults = {}, {}, [], []


class Handler(http.server.BaseHTTPRequestHandler):
    def serve(self):
        url, self.fault = urlsplit(self.path), {}
        self.query, self.key = dict(parse_qsl(url.query, keep_blank_values=True)), url.path[len("/b/"):]
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        store = self.server

        if url.path == "/faults":
            store.faults = json.loads(self.body)
            return self.respond(200)
        if url.path == "/state":
            state = {"objects": sorted(store.objects), "uploads": len(store.uploads), "completed": store.completed}
            return self.respond(200, json.dumps(state | {"faults": sum(it["times"] for it in store.faults)}))

        operation = self.operation()
        self.fault = next((it for it in store.faults if it["on"] == operation and it["times"]), {"times": 1})
        self.fault["times"] -= 1
        if "code" in self.fault:
            return self.refuse(self.fault["status"], self.fault["code"])
        if "uploadId" in self.query and self.query["uploadId"] not in store.uploads:
            return self.refuse(404, "NoSuchUpload")
        getattr(self, operation)(store)

    do_GET = do_PUT = do_POST = do_DELETE = serve

    def operation(self):
        if "uploadId" in self.query:
            return {"PUT": "part", "POST": "complete", "DELETE": "abort"}[self.command]
        if "uploads" in self.query:
            return {"POST": "create", "GET": "uploads"}[self.command]
        return self.command.lower() if self.key else "list"

    def respond(self, status, body="", etag=None):
        """With the fault `cut`, the request has had its effect and only half of the response arrives."""
        body = body.encode() if isinstance(body, str) else body
        if "cut" in self.fault and not body:
            return
        self.send_response_only(status)
        self.send_header("Date", self.date_time_string(time.time() + self.fault.get("skew_s", 0)))
        self.send_header("Content-Length", len(body))
        if etag:
            self.send_header("ETag", etag)
        self.end_headers()
        self.wfile.write(body[:len(body) // 2] if "cut" in self.fault else body)

    def refuse(self, status, code):
        error = element("Error", element("Code", code), element("Region", self.fault.get("region", "")))
        self.respond(status, '<?xml version="1.0" encoding="UTF-8"?>\n  \n' + error)

    def list(self, store):
        after = self.query.get("continuation-token", "").removeprefix("+/= ")
        keys = [key for key in sorted(store.objects) if key.startswith(self.query["prefix"]) and key > after]
        rows = [element("Contents", element("Key", key), element("Size", len(store.objects[key]))) for key in keys[:PAGE]]
        token = element("NextContinuationToken", "+/= ", keys[PAGE - 1]) if keys[PAGE:] else ""
        self.respond(200, element("ListBucketResult", element("IsTruncated", json.dumps(bool(token))), token, *rows))

    def uploads(self, store):
        rows = [element("Upload", element("Key", key), element("UploadId", upload))
                for upload, (key, _) in store.uploads.copy().items() if key.startswith(self.query["prefix"])]
        self.respond(200, element("ListMultipartUploadsResult", *rows))

    def create(self, store):
        store.uploads[upload := str(uuid.uuid4())] = self.key, {}
        self.respond(200, element("InitiateMultipartUploadResult", element("UploadId", upload)))

    def part(self, store):
        digest = hashlib.md5(self.body)
        if self.headers["Content-MD5"] != base64.b64encode(digest.digest()).decode():
            return self.refuse(400, "InvalidDigest")
        etag = f'"{digest.hexdigest()}"'
        store.uploads[self.query["uploadId"]][1][self.query["partNumber"], etag] = self.body
        self.respond(200, etag=etag)

    def complete(self, store):
        named = re.findall("<PartNumber>(.*?)</PartNumber><ETag>(.*?)</ETag>", self.body.decode())
        parts = [store.uploads[self.query["uploadId"]][1][it] for it in named]
        if any(len(part) < PART_MIN for part in parts[:-1]):
            return self.refuse(400, "EntityTooSmall")
        del store.uploads[self.query["uploadId"]]
        store.objects[self.key] = b"".join(parts)[:self.fault.get("keep")]
        store.completed.append(self.key)
        self.respond(200, element("CompleteMultipartUploadResult", element("Key", self.key)))

    def abort(self, store):
        del store.uploads[self.query["uploadId"]]
        self.respond(204)

    def put(self, store):
        store.objects[self.key] = self.body
        self.respond(200)

    def get(self, store):
        first = int(self.headers.get("Range", "0").strip("bytes=-"))
        self.respond(206 if first else 200, store.objects[self.key][first:])

    def delete(self, store):
        store.objects.pop(self.key, None)
        self.respond(204)


if __name__ == "__main__":
    Server(int(sys.argv[1])).serve_forever()
