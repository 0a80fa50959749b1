"""A topic is a prefix in a bucket, and each of its keys is a message."""

import logging
import secrets
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

from . import reads
from .errors import Unavailable
from .nodes import Nodes
from .process import PerProcess
from .urls import Key
from .values import Entry
from .watch import follow

log = logging.getLogger("ringfort")

T = TypeVar("T")

# A subscriber lists its topic again after so many messages, and forgets those that have expired.
RELIST_AFTER = 10_000
# After a larger correction of the clock, ids follow it. Else one wrong date would spoil the order until that date.
STEP_BACK_MAX_MS = 120_000


class RisingIds:
    """UUIDs of version 7. A message's key begins with one, so the messages of a publisher keep their order."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last = 0  # milliseconds, and below them a counter of 12 bits

    def next(self) -> str:
        with self._lock:
            now = time.time_ns() // 1_000_000 << 12
            self._last = now if self._last - now > STEP_BACK_MAX_MS << 12 else max(self._last + 1, now)
            ms, counter = divmod(self._last, 1 << 12)
        return str(uuid.UUID(int=ms << 80 | 7 << 76 | counter << 64 | 0b10 << 62 | secrets.randbits(62)))


message_ids = PerProcess(RisingIds)


def messages(nodes: Nodes, bucket: str, topic: bytes) -> Iterator[Entry]:
    known: set[Key] = set()
    recent: set[Key] = set()  # known since the last list
    relist_at = RELIST_AFTER
    for event in follow(nodes, bucket, topic, with_values=True):
        if event.kind == "put" and not event.is_presence and event.key not in known:
            known.add(event.key)
            recent.add(event.key)
            yield Entry(event.key, event.etag or "", event.values, event.expires)
        if event.kind != "reset" and len(known) < relist_at:
            continue
        stored, new = patiently(nodes, partial(unknown_entries, nodes, bucket, topic, known))
        for listed in new:
            if entry := patiently(nodes, partial(reads.living, nodes, bucket, listed)):
                yield entry
        # The event of a recent message may still be on its way, even if the message is gone.
        known, recent = recent.union(stored), {entry.key for entry in new}
        relist_at = 2 * len(stored) + len(known) + RELIST_AFTER


def unknown_entries(nodes: Nodes, bucket: str, topic: bytes, known: set[Key]) -> tuple[list[Key], list[Entry]]:
    """All keys of a topic, and the entries of those that are not known. A key may be stored after a later one."""
    stored: list[Key] = []
    new: list[Entry] = []
    for entry in reads.listed(nodes, bucket, {"prefix": topic}):
        stored.append(entry.key)
        if entry.key not in known:
            new.append(entry)
    return stored, new


def patiently(nodes: Nodes, read: Callable[[], T]) -> T:
    while True:
        try:
            return read()
        except Unavailable as error:
            if nodes.is_closed:
                raise
            log.warning("a topic is out of reach: %s", error)
            nodes.pause_after(error)
