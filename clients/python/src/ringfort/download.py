"""Downloads one version of a file, and goes on at another node after a break."""

import hashlib
import itertools
import os
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from pathlib import Path

import httpx

from . import files
from .answers import read
from .errors import ConditionFailed, Refused, Unavailable
from .files import FileInfo
from .nodes import Nodes
from .urls import Key, path_of

# One round may go to a part of another version. The others are for a file that is replaced meanwhile.
ROUNDS_MAX = 4


class Rest:
    """One answer with the bytes of a file from `start` on."""

    def __init__(self, nodes: Nodes, bucket: str, key: Key, etag: str | None, start: int) -> None:
        self._key, self._etag, self._start = key, etag, start
        headers = files.UNCOMPRESSED | files.condition(etag) | ({"Range": f"bytes={start}-"} if start else {})
        self.response = nodes.send("GET", path_of("files", bucket, key), "safe", headers=headers, reader=self._begin)

    def _begin(self, response: httpx.Response, sent: float) -> httpx.Response:
        if response.is_error or response.has_redirect_location:
            return read(response, sent)
        try:
            found = files.info_of(self._key, response.headers)
            is_in_place = response.headers.get("Content-Range", "bytes 0-").startswith(f"bytes {self._start}-")
            # A proxy may have ignored the range or the condition.
            if not found or not is_in_place or (self._start and found.etag != self._etag):
                raise httpx.RemoteProtocolError("the answer is not the wanted part of the file")
            # The first piece belongs to the try, so that answers without progress use up the timeout.
            first = next(others := response.iter_raw(), b"")
            if not first and found.size:
                raise httpx.RemoteProtocolError("the answer has no bytes of the file")
        except BaseException:
            response.close()
            raise
        self.info = found
        self.pieces: Iterator[bytes] = itertools.chain([first] if first else [], others)
        return response


def pieces(nodes: Nodes, bucket: str, key: Key, etag: str | None, start: int = 0) -> Generator[bytes, None, None]:
    while True:
        rest = Rest(nodes, bucket, key, etag, start)
        with closing(rest.response), suppress(httpx.TransportError):
            for piece in rest.pieces:
                start += len(piece)
                yield piece
        if start == rest.info.size:
            return
        etag = rest.info.etag
        nodes.demote(rest.response.extensions["ringfort_node"])


def save(nodes: Nodes, bucket: str, key: Key, path: Path) -> FileInfo:
    part = path.with_name(f"{path.name}.part")
    for _ in range(ROUNDS_MAX):
        if not (wanted := files.info(nodes, bucket, key)):
            raise Refused(404, {"code": "no_such_key", "detail": "there is no such file"})
        with part.open("a+b") as file:
            if file.tell() < wanted.size:
                with suppress(ConditionFailed), closing(pieces(nodes, bucket, key, wanted.etag, file.tell())) as rest:
                    file.writelines(rest)
            file.flush()
            os.fsync(file.fileno())
            file.seek(0)
            # Nothing else says which version a part that was left belongs to.
            is_right = hashlib.file_digest(file, "sha256").hexdigest() == wanted.sha256
        if is_right:
            part.replace(path)
            return wanted
        part.unlink()
    raise Unavailable(f"the file {key!r} was replaced or damaged during each of {ROUNDS_MAX} downloads")
