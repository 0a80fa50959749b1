"""The body of an upload, which is read while it is sent."""

import io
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
        sent = 0
        while sent != self.size:
            piece = self._source.read(min(PIECE_BYTES, self.size - sent) if self.size else PIECE_BYTES)
            if piece == b"" and self.size is None:
                self.was_sent_whole = True
                return
            if not piece:
                raise OSError(f"the source of the upload ran dry after {sent} bytes; this try stored nothing")
            sent += len(piece)
            self.was_sent_whole |= sent == self.size
            yield piece
