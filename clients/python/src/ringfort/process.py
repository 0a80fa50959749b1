"""Tells a forked child from its parent, so that the child leaves the parent's connections, locks and leases alone."""

import os
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


def this_process() -> tuple[int, int]:
    # A descendant can get the id of a dead ancestor, and a server written in C can fork without Python's hooks.
    return os.getpid(), _forks


class PerProcess(Generic[T]):
    """One object for each process. A child keeps its parent's unused, because to clean it up could take a lock that a
    thread of the parent held at the fork."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._made: dict[tuple[int, int], T] = {}

    def get(self) -> T:
        process = this_process()
        # No lock, because a child could inherit it locked. Threads that race all get the first object.
        return self._made[process] if process in self._made else self._made.setdefault(process, self._make())
