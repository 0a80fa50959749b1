"""A cache in memory that follows a bucket's watch."""

import logging
import threading
import time
from collections import OrderedDict
from typing import Self

from . import reads
from .errors import Error
from .nodes import Nodes
from .process import PerProcess
from .urls import Key, as_bytes
from .values import Entry
from .watch import follow

log = logging.getLogger("ringfort")


class Memory:
    """What one process keeps. A forked child begins empty, because no thread drops its parent's values there."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.slots: OrderedDict[bytes, list[Entry | None]] = OrderedDict()  # an empty slot is being read
        self.has_thread = self.is_following = False


class Cache:
    """Values of one bucket in memory. While the stream is broken, each `get` asks a node."""

    def __init__(self, nodes: Nodes, bucket: str, prefix: Key, size: int) -> None:
        self._nodes, self._bucket, self._prefix, self._size = nodes, bucket, as_bytes(prefix), size
        self._memories, self._is_closed = PerProcess(Memory), False
        self._memory()

    def _memory(self) -> Memory:
        memory = self._memories.get()
        with memory.lock:
            if not memory.has_thread:
                threading.Thread(target=self._follow, args=(memory,), daemon=True).start()
                memory.has_thread = True
        return memory

    def get(self, key: Key) -> Entry | None:
        """All callers get the same object, so do not change its value."""
        name, memory = as_bytes(key), self._memory()
        slot: list[Entry | None] = []
        with memory.lock:
            if memory.is_following and not self._is_over() and name.startswith(self._prefix):
                known = memory.slots.pop(name, slot)
                if known and (known[0] is None or known[0].expires > time.monotonic()):
                    slot = known
                memory.slots[name] = slot
                if len(memory.slots) > self._size:
                    memory.slots.popitem(last=False)
        if not slot:
            # A change during the read removes this slot, so an outdated value is never kept.
            slot.append(reads.get(self._nodes, self._bucket, key))
        return slot[0]

    def _is_over(self) -> bool:
        return self._is_closed or self._nodes.is_closed

    def _follow(self, memory: Memory) -> None:
        while not self._is_over():
            pause = 5.0
            try:
                for event in follow(self._nodes, self._bucket, self._prefix, is_over=self._is_over):
                    with memory.lock:
                        if event.kind in ("reset", "lost"):
                            memory.slots.clear()
                            memory.is_following = event.kind == "reset"
                        else:
                            memory.slots.pop(as_bytes(event.key), None)
            except Error as error:
                pause = max(pause, error.retry_after)
                if not self._is_over():
                    log.warning("the cache of %s is off until its watch works: %s", self._bucket, error)
            finally:
                memory.is_following = False
            time.sleep(pause)

    def close(self) -> None:
        self._is_closed = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
