"""The stream of a bucket's changes, and a cache in memory that follows it."""

import json
import logging
import math
import random
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, Self

import httpx

from .errors import Error, Refused, Unavailable, refusal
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
    deadline = time.monotonic() + nodes.timeout
    while not is_over():
        url, was_heard, others = nodes.best(), False, []
        failure: Exception | None = None
        try:
            with nodes.http.stream("GET", url + target, timeout=httpx.Timeout(SILENCE_S, connect=2)) as response:
                if response.status_code != 200:
                    response.read()
                    raise refusal(response)
                for name, data in parse(response.iter_bytes()):
                    was_heard, deadline = True, math.inf
                    if is_over():
                        return
                    if name == "change":
                        yield Event("delete" if data["deleted"] else "put", key_in(data), "presence" in data)
                    elif name == "reset":
                        yield Event("reset")
                    elif name == "end":
                        others = data.get("nodes", [])
        except (httpx.TransportError, Refused) as error:
            if isinstance(error, Refused) and error.status < 500 and error.status not in NOT_NOW:
                raise
            failure = error
        if time.monotonic() > deadline:
            raise Unavailable(f"the watch of {bucket}: the last try, at {url}, ended with: {failure}") from failure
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
        threading.Thread(target=self._follow, args=(nodes, bucket), daemon=True).start()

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

    def _follow(self, nodes: Nodes, bucket: str) -> None:
        while not self._is_closed and not nodes.http.is_closed:
            try:
                for event in follow(nodes, bucket, self._prefix, lambda: self._is_closed):
                    with self._lock:
                        if event.kind in ("reset", "lost"):
                            self._slots.clear()
                            self._is_following = event.kind == "reset"
                        else:
                            self._slots.pop(as_bytes(event.key), None)
            except Error as error:
                if not nodes.http.is_closed:
                    log.warning("the cache of %s is off until its watch works: %s", bucket, error)
            finally:
                self._is_following = False
            time.sleep(5)

    def close(self) -> None:
        self._is_closed = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def as_bytes(key: Key) -> bytes:
    return key.encode() if isinstance(key, str) else key
