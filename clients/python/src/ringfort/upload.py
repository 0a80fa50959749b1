"""The body of an upload, which is read while it is sent."""

import hashlib
import io
import os
from collections.abc import Iterator
from typing import IO

PIECE_BYTES = 64 * 1024


class Upload:
    """A binary file from its present position on. Each iteration is one try."""

    def __init__(self, source: IO[bytes]) -> None:
        if not hasattr(source, "read") or not isinstance(source.read(0), bytes):
            raise TypeError(f"upload bytes, a pathlib.Path or a binary file, not {type(source).__name__}")
        self._source = source
        self._start: int | None = None
        self.size: int | None = None
        self.is_spent = False
        """Bytes were read that cannot be read again."""
        self.was_sent_whole = False
        """Until then, no node can have stored the file."""
        if hasattr(source, "seekable") and source.seekable():
            self._start = source.tell()
            source.seek(0, io.SEEK_END)
            # Some special files claim to be empty, so an empty one is read to its end like a pipe.
            self.size = max(0, source.tell() - self._start) or None

    def __iter__(self) -> Iterator[bytes]:
        if self._start is None:
            self.is_spent = True
        else:
            self._source.seek(self._start)

        sent, digest, modified = 0, hashlib.sha256(), self._modified()
        while sent != self.size:
            piece = self._source.read(min(PIECE_BYTES, self.size - sent) if self.size else PIECE_BYTES)
            if piece == b"" and self.size is None:
                self.was_sent_whole = True
                return
            if not piece:
                raise OSError(f"the source of the upload ran dry after {sent} bytes; this try stored nothing")

            sent += len(piece)
            if modified is not None:
                digest.update(piece)
                # Check before the last piece, because the node stores the file as soon as it has that.
                if sent == self.size and self._modified() != modified and self._reread(sent) != digest.digest():
                    raise OSError("the file changed during the upload; this try stored nothing")

            self.was_sent_whole |= sent == self.size
            yield piece

    def _modified(self) -> int | None:
        """Returns the modification time if the source is a file on disk."""
        raw = getattr(self._source, "raw", self._source)
        return os.fstat(raw.fileno()).st_mtime_ns if self.size and isinstance(raw, io.FileIO) else None

    def _reread(self, size: int) -> bytes:
        """Returns the digest that the uploaded range has now. Appending to the file does not change it."""
        digest = hashlib.sha256()
        self._source.seek(self._start or 0)
        while piece := self._source.read(min(PIECE_BYTES, size)):
            digest.update(piece)
            size -= len(piece)
        return digest.digest()
