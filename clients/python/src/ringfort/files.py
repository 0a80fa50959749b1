"""Uploads files, lists them, and asks for their versions."""

import io
import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import IO, Any

import httpx

from .answers import strong
from .errors import ConditionFailed, Refused, Unavailable
from .nodes import Nodes
from .reads import look_up
from .upload import Upload
from .urls import Key, duration, path_of
from .values import key_in

Source = bytes | bytearray | memoryview | os.PathLike[str] | IO[bytes]

# Sizes and ranges count the stored bytes, so no proxy may compress them.
UNCOMPRESSED = {"Accept-Encoding": "identity"}
# On a slow line the socket's buffer takes long to drain, and a broken upload loses all that was sent.
UPLOAD_SILENCE_S = 60.0
# By default nginx ends a request after 60 s of silence.
WAIT_S = 50.0
# A node that cannot let a request wait answers at once, and asks for this pause.
ROUND_S = 5.0


@dataclass(frozen=True)
class FileInfo:
    key: Key
    size: int
    sha256: str
    """In hexadecimal."""
    content_type: str

    @property
    def etag(self) -> str:
        return f'"{self.sha256}"'


def condition(if_match: str | None) -> dict[str, str]:
    return {} if if_match is None else {"If-Match": strong(if_match)}


def info_in(row: dict[str, Any]) -> FileInfo:
    return FileInfo(key_in(row), row["size"], row["sha256"], row["content_type"])


def info_of(key: Key, headers: httpx.Headers) -> FileInfo | None:
    """None for an answer that is not a file as it is stored, such as a proxy's sign-in page."""
    etag = re.fullmatch(r'"([0-9a-f]{64})"', strong(headers.get("ETag", "")))
    size = headers.get("Content-Range", headers.get("Content-Length", "")).rpartition("/")[2]
    if not etag or not size.isdecimal() or "Content-Encoding" in headers:
        return None
    # A node serves types that a browser would execute under a harmless one.
    return FileInfo(key, int(size), etag[1], headers.get("Ringfort-Content-Type", headers.get("Content-Type", "")))


def put(nodes: Nodes, path: str, source: Source, headers: dict[str, str], sha256: str | None) -> FileInfo:
    if isinstance(source, os.PathLike):
        with open(source, "rb") as file:
            return put(nodes, path, file, headers, sha256)
    body = Upload(io.BytesIO(source) if isinstance(source, bytes | bytearray | memoryview) else source)
    headers = headers | ({"Content-Length": str(body.size)} if body.size else {})
    query = {"sha256": sha256}
    return info_in(nodes.ask("PUT", path, "repeat", query=query, headers=headers, body=body, each=UPLOAD_SILENCE_S))


def info(nodes: Nodes, bucket: str, key: Key, known: FileInfo | None = None, wait: float = 0) -> FileInfo | None:
    path, headers = path_of("files", bucket, key), UNCOMPRESSED | ({"If-None-Match": known.etag} if known else {})
    try:
        response = nodes.send("HEAD", path, "safe", query={"wait": duration(wait or None)}, headers=headers, wait=wait)
    except Refused as refused:
        # Only a body tells an absent file from an absent bucket. This condition never holds, so no file comes.
        with suppress(ConditionFailed):
            look_up(nodes, path, "no_such_key", headers=condition('"none"'))
        if refused.status != 404:
            raise
        return None
    if not (found := known if response.status_code == 304 else info_of(key, response.headers)):
        raise Unavailable(f"the answer from {response.url} lacks the ETag or the size of a file")
    return found


def changed(nodes: Nodes, bucket: str, key: Key, known: str | None, timeout: float) -> FileInfo | None:
    deadline, not_before = time.monotonic() + timeout, 0.0
    # This read does not wait through an outage, so that a wrong address does not look like a quiet file.
    found = info(nodes, bucket, key)
    while (found and found.etag) == (known and strong(known)) and time.monotonic() < deadline:
        time.sleep(max(0, min(not_before, deadline) - time.monotonic()))
        not_before = time.monotonic() + ROUND_S
        try:
            found = info(nodes, bucket, key, found, max(0, min(WAIT_S, deadline - time.monotonic())))
        except Unavailable as error:
            if nodes.is_closed or time.monotonic() >= deadline:
                raise
            not_before = max(not_before, time.monotonic() + error.retry_after)
    return found


def listed(nodes: Nodes, bucket: str, prefix: bytes) -> Iterator[FileInfo]:
    after: Key | None = None
    while True:
        page = nodes.ask("GET", path_of("files", bucket), "safe", query={"prefix": prefix, "after": after})
        yield from map(info_in, page["files"])
        if not (after := key_in(page, "next")):
            return
