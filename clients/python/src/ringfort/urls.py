"""Keys, query terms and times, as a URL carries them."""

import math
from collections.abc import Mapping
from datetime import date, datetime
from decimal import Decimal
from urllib.parse import quote, urlencode
from uuid import UUID

Key = str | bytes
Term = str | bytes | float | Decimal | date | UUID
Query = Mapping[str, Term | list[str] | None]


def as_bytes(key: Key) -> bytes:
    if isinstance(key, str):
        return key.encode()
    if isinstance(key, bytes | bytearray | memoryview):
        return bytes(key)
    raise TypeError(f"a key or a name is text or bytes, not {type(key).__name__}")


def path_of(*segments: Key) -> str:
    # URL parsers drop the segments `.` and `..`.
    quoted = (quote(as_bytes(segment), safe="") for segment in segments)
    return "/v1/" + "/".join(one if one.strip(".") else one.replace(".", "%2E") for one in quoted)


def spelled(term: object) -> bytes:
    """A term as JSON writes it, because an index holds that spelling."""
    if isinstance(term, bool):
        return b"true" if term else b"false"
    if isinstance(term, str | bytes | bytearray | memoryview):
        return as_bytes(term if isinstance(term, str) else bytes(term))
    if isinstance(term, float | Decimal) and not math.isfinite(term):
        raise ValueError(f"a query cannot hold the number {term}")
    if isinstance(term, int | float):
        # `str` would give the name of an enum's member.
        return (int.__repr__(term) if isinstance(term, int) else float.__repr__(term)).encode()
    # A time has many spellings, and only the caller knows which one is stored.
    if isinstance(term, Decimal | UUID | date) and not isinstance(term, datetime):
        return str(term).encode()
    raise TypeError(f"a query cannot hold a {type(term).__name__}; give the text or the number as it is stored")


def query_string(query: Query | None) -> str:
    """Leaves out a parameter that is None, and repeats one that is a list."""
    pairs = [
        (name, spelled(term))
        for name, given in (query or {}).items()
        if given is not None
        for term in (given if isinstance(given, list | tuple | set | frozenset) else [given])
    ]
    return f"?{urlencode(pairs)}" if pairs else ""


def duration(seconds: float | None) -> str | None:
    if seconds is None:
        return None
    if isinstance(seconds, bool) or not hasattr(seconds, "__float__"):
        raise TypeError(f"a duration is a number of seconds, not {type(seconds).__name__}")
    return f"{round(seconds * 1000)}ms"


def instant(at: datetime | None) -> str | None:
    if at is None:
        return None
    if not isinstance(at, datetime):
        raise TypeError(f"a time is a datetime, not {type(at).__name__}")
    if at.utcoffset() is None:
        raise ValueError("a time needs its zone, as in datetime.now(UTC)")
    return at.isoformat(timespec="milliseconds")
