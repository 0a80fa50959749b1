"""The stream of a bucket's changes, and a cache in memory that follows it."""

import json
import logging
import random
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, Self

import httpx

from .errors import Refused, Unavailable, refusal
from .nodes import NOT_NOW, Nodes, query_string
from .values import Entry, Key, key_in, path_of

log = logging.getLogger("ringfort")

# A node sends a beat every 5 s.
SILENCE_S = 15.0


@dataclass(frozen=True)
class Event:
    """`put` and `delete` name a key. After `reset` any key may have changed. `lost` says that the stream broke off:
    changes go unheard until the next `reset`."""

    kind: Literal["put", "delete", "reset", "lost"]
    key: Key = ""
    is_presence: bool = False


def parse(chunks: Iterator[bytes]) -> Iterator[tuple[str, Any]]:
    # `iter_lines` would also split at U+2028, which a key may contain.
    rest = b""
    for chunk in chunks:
        *events, rest = (rest + chunk).split(b"\n\n")
        for event in events:
            fields = dict(line.partition(b": ")[::2] for line in event.split(b"\n"))
            yield fields.get(b"event", b"").decode(), json.loads(fields.get(b"data") or b"{}")


def follow(nodes: Nodes, bucket: str, prefix: Key, is_over: Callable[[], bool] = lambda: False) -> Iterator[Event]:
    target = path_of("changes", bucket) + query_string({"prefix": prefix})
    while not is_over():
        url, was_heard, others = nodes.best(), False, []
        try:
            with nodes.http.stream("GET", url + target, timeout=httpx.Timeout(SILENCE_S, connect=2)) as response:
                if 400 <= response.status_code < 500 and response.status_code not in NOT_NOW:
                    response.read()
                    raise refusal(response)
                for name, data in parse(response.iter_bytes()) if response.status_code == 200 else ():
                    was_heard = True
                    if is_over():
                        return
                    if name == "change":
                        yield Event("delete" if data["deleted"] else "put", key_in(data), "presence" in data)
                    elif name == "reset":
                        yield Event("reset")
                    elif name == "end":
                        others = data.get("nodes", [])
        except httpx.TransportError as error:
            log.info("the watch of %s at %s broke off: %r", bucket, url, error)
        nodes.demote(url, others)
        if was_heard:
            yield Event("lost")
        time.sleep(random.uniform(0.1, 0.5))


class Cache:
    """Values of one bucket in memory. While the stream is broken, each `get` asks a node."""

    def __init__(self, nodes: Nodes, read: Callable[[Key], Entry | None], bucket: str, prefix: str, size: int) -> None:
        self._read, self._prefix, self._size = read, prefix.encode(), size
        self._lock = threading.Lock()
        self._slots: OrderedDict[bytes, list[Entry | None]] = OrderedDict()  # an empty slot is being read
        self._is_following = self._is_closed = False
        events = follow(nodes, bucket, prefix, lambda: self._is_closed)
        threading.Thread(target=self._follow, args=(events,), daemon=True).start()

    def get(self, key: Key) -> Entry | None:
        """All callers get the same object, so do not change its value."""
        name = as_bytes(key)
        slot: list[Entry | None] = []
        with self._lock:
            if self._is_following and not self._is_closed and name.startswith(self._prefix):
                known = self._slots.pop(name, slot)
                if known and (known[0] is None or known[0].expires > time.monotonic()):
                    slot = known
                self._slots[name] = slot
                if len(self._slots) > self._size:
                    self._slots.popitem(last=False)
        if not slot:
            # A change during the read removes this slot, so an outdated value is never kept.
            slot.append(self._read(key))
        return slot[0]

    def _follow(self, events: Iterator[Event]) -> None:
        try:
            for event in events:
                with self._lock:
                    if event.kind in ("reset", "lost"):
                        self._slots.clear()
                        self._is_following = event.kind == "reset"
                    else:
                        self._slots.pop(as_bytes(event.key), None)
        except Refused as refused:
            log.warning("the cache is off, because its watch was refused: %s", refused)
        except Unavailable:
            pass  # the client is closed
        finally:
            self._is_following = False

    def close(self) -> None:
        self._is_closed = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def as_bytes(key: Key) -> bytes:
    return key.encode() if isinstance(key, str) else key
