"""Reads a node's answer, also after a proxy has changed it."""

import json
import math
import time
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any

import httpx

from .coding import unpacked

# One wrong header must not silence a program for days.
RETRY_AFTER_MAX_S = 300.0


def read(streamed: httpx.Response, sent: float) -> httpx.Response:
    """The whole answer. A body that cannot be unpacked stays as it is, and `is_packed` says so."""
    try:
        body = b"".join(streamed.iter_raw())
    finally:
        streamed.close()
    plain = unpacked(body, streamed.headers.get("Content-Encoding", ""))
    extensions = {**streamed.extensions, "ringfort_sent": sent, "ringfort_packed": plain is None}
    content = body if plain is None else plain
    response = httpx.Response(streamed.status_code, content=content, request=streamed.request, extensions=extensions)
    # Only now, or httpx would unpack the body again.
    response.headers, response.elapsed = streamed.headers, streamed.elapsed
    response.next_request = streamed.next_request
    if "ETag" in response.headers:
        response.headers["ETag"] = strong(response.headers["ETag"])
    return response


def is_packed(response: httpx.Response) -> bool:
    return bool(response.extensions["ringfort_packed"])


def is_from_app(response: httpx.Response) -> bool:
    """A node sets this header on each response of the app, and on no refusal. The body cannot tell, because a handler
    may pass on a refusal that it got after a write."""
    return "Ringfort-App" in response.headers


def sent_at(response: httpx.Response) -> float:
    """When the request left, by `time.monotonic()`. The answer is no older, however long it lay in a buffer."""
    return float(response.extensions["ringfort_sent"])


def strong(etag: str) -> str:
    # A proxy that compresses marks an ETag as weak, and a node compares `If-Match` exactly.
    return etag.removeprefix("W/")


def object_in(body: bytes) -> dict[str, Any] | None:
    try:
        found = json.loads(body)
    except (ValueError, RecursionError):
        return None
    return found if isinstance(found, dict) else None


def http_date(text: str) -> float | None:
    try:
        at = parsedate_to_datetime(text)
    except (ValueError, OverflowError):
        return None
    return at.replace(tzinfo=at.tzinfo or UTC).timestamp()


def retry_after(response: httpx.Response) -> float:
    """The seconds that the server asks us to wait."""
    text = response.headers.get("Retry-After", "").strip()
    if text.isascii() and text.isdigit():
        return min(float(text), RETRY_AFTER_MAX_S)
    if (at := http_date(text)) is None:
        return 0
    now = http_date(response.headers.get("Date", "")) or time.time()
    return max(0, min(at - now, RETRY_AFTER_MAX_S))


class ServerClock:
    """Turns a server's times into those of `time.monotonic()`, without this machine's wall clock. It errs towards the
    earlier time, by about a second."""

    def __init__(self, response: httpx.Response, sent: float) -> None:
        date = http_date(response.headers.get("Date", ""))
        # `Date` has whole seconds. Without it, every time counts as past.
        self._ahead = math.inf if date is None else date + 1 - sent

    def hear(self, now: str) -> None:
        """Follows a server's clock that gains on ours. A time that lay in a buffer is too low, and changes nothing."""
        self._ahead = max(self._ahead, datetime.fromisoformat(now).timestamp() + 1 - time.monotonic())

    def local(self, at: str | None) -> float:
        return math.inf if at is None else datetime.fromisoformat(at).timestamp() - self._ahead
