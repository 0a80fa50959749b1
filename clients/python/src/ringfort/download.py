"""Downloads one version of a file, and goes on at another node after a break."""

import hashlib
import itertools
import os
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from pathlib import Path

import httpx

from . import app, files
from .answers import is_from_app, read
from .errors import ConditionFailed, Refused, Unavailable
from .files import FileInfo
from .nodes import Nodes
from .urls import Key, path_of

# One round may go to a part of another version. The others are for a file that is replaced meanwhile.
ROUNDS_MAX = 4
# After this long without a byte, another node is likely to be faster.
SILENCE_S = 5.0


class Rest:
    """One answer with the bytes of a file from `start` on. `target` is below /v1/files/, or a path of the app."""

    def __init__(self, nodes: Nodes, target: str, etag: str | None, start: int, last: int | None = None) -> None:
        self._target, self._etag, self._start = target, etag, start
        headers = files.UNCOMPRESSED | files.condition(etag)
        if start or last is not None:
            headers["Range"] = f"bytes={start}-{'' if last is None else last}"

        is_for_app = target.startswith("/app/")
        each = app.TRY_S if is_for_app else SILENCE_S
        self.response = nodes.send(
            "GET", target, "safe", headers=headers, each=each, reader=self._begin, is_for_app=is_for_app
        )

    def _begin(self, response: httpx.Response, sent: float) -> httpx.Response:
        if response.is_error or response.has_redirect_location:
            return read(response, sent)
        try:
            if is_from_app(response) and "Repr-Digest" not in response.headers:
                raise Refused(response.status_code, {"detail": "the handler did not return ctx.file"})

            found = files.info_of(self._target, response.headers)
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


def pieces(nodes: Nodes, target: str, etag: str | None, start: int = 0) -> Generator[bytes, None, None]:
    while True:
        rest = Rest(nodes, target, etag, start)
        with closing(rest.response), suppress(httpx.TransportError):
            for piece in rest.pieces:
                start += len(piece)
                yield piece
        if start == rest.info.size:
            return
        etag = rest.info.etag
        nodes.demote(rest.response.extensions["ringfort_node"])


def save(nodes: Nodes, bucket: str, key: Key, path: Path) -> FileInfo:
    return save_current(nodes, path_of("files", bucket, key), path, lambda: files.info(nodes, bucket, key))


def save_from_app(nodes: Nodes, target: str, path: Path) -> FileInfo:
    return save_current(nodes, target, path, lambda: info_from_app(nodes, target))


def info_from_app(nodes: Nodes, target: str) -> FileInfo:
    """Asks for the first byte, because many handlers have no route for HEAD."""
    try:
        rest = Rest(nodes, target, None, 0, last=0)
    except Refused as refused:
        if refused.status != 416:
            raise
        rest = Rest(nodes, target, None, 0)  # an empty file has no range

    rest.response.close()
    return rest.info


def save_current(nodes: Nodes, target: str, path: Path, current: Callable[[], FileInfo | None]) -> FileInfo:
    part = path.with_name(f"{path.name}.part")
    for _ in range(ROUNDS_MAX):
        if not (wanted := current()):
            raise Refused(404, {"code": "no_such_key", "detail": "there is no such file"})
        with part.open("a+b") as file:
            if file.tell() < wanted.size:
                with suppress(ConditionFailed), closing(pieces(nodes, target, wanted.etag, file.tell())) as rest:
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
    raise Unavailable(f"the file {target} was replaced or damaged during each of {ROUNDS_MAX} downloads")
