"""Undoes a `Content-Encoding`. A node stores any bytes under any coding, so each of them may be wrong."""

import zlib

import httpx

# A value of 1 MiB can unpack to 1 GiB.
UNPACKED_BYTES_MAX = 64 * 2**20


def unpacked(body: bytes, codings: str) -> bytes | None:
    """None if the body is damaged or too large, or if a coding is unknown."""
    for coding in reversed(codings.lower().replace(",", " ").split()):
        if (plain := undo(body, coding)) is None:
            return None
        body = plain
    return body


def undo(body: bytes, coding: str) -> bytes | None:
    if coding == "identity":
        return body
    if coding in ("gzip", "x-gzip"):
        return inflate(body, zlib.MAX_WBITS | 16)
    if coding == "deflate":
        # Many senders leave out the zlib header.
        plain = inflate(body, zlib.MAX_WBITS)
        return inflate(body, -zlib.MAX_WBITS) if plain is None else plain
    # httpx knows `br` and `zstd` if their packages are installed, and passes on what it does not know.
    try:
        plain = httpx.Response(200, content=body, headers={"Content-Encoding": coding}).content
    except httpx.DecodingError:
        return None
    return None if plain == body else plain


def inflate(body: bytes, window: int) -> bytes | None:
    """Unlike httpx, it notices a body that was cut off, and reads all members of a gzip file."""
    plain = bytearray()
    while True:
        member = zlib.decompressobj(window)
        try:
            plain += member.decompress(body, UNPACKED_BYTES_MAX + 1 - len(plain))
        except zlib.error:
            return None
        if not member.eof or len(plain) > UNPACKED_BYTES_MAX:
            return None
        if not (body := member.unused_data.lstrip(b"\0")):
            return bytes(plain)
