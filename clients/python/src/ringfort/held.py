"""An id of a register that a program holds."""

import threading
from collections.abc import Callable
from typing import Any, Self

from .errors import Error, Fenced, HeldByOther, Refused, UnknownOutcome, fenced
from .nodes import Nodes
from .process import this_process
from .urls import Query
from .values import encode, value_of


class Holds:
    """The latest hold of each id in one program. A node gives a program the same fence for each take of an id, so only
    the program can keep two of its holds apart."""

    def __init__(self, holder: str) -> None:
        self.holder, self.lock = holder, threading.Lock()
        self.latest: dict[str, Held] = {}


class Held:
    """An id of a register, with its last saved `state`. One thread at a time may use it."""

    def __init__(
        self,
        nodes: Nodes,
        holds: Holds,
        path: str,
        life: str,
        is_alive: Callable[[], bool],
        is_closed: Callable[[], bool],
    ) -> None:
        self._nodes, self._holds, self._path, self._process = nodes, holds, path, this_process()
        self._is_alive, self._is_closed = is_alive, is_closed
        self._etag: str | None = None
        self._is_released = False
        self._is_busy = True  # a take or a release is on its way
        with holds.lock:
            if (other := holds.latest.get(path)) and (other._is_busy or other._has_id()):
                refused = HeldByOther(409, {"code": "held", "detail": "another hold of this program has the id"})
                refused.holder = holds.holder
                raise refused
            holds.latest[path] = self
        try:
            self._take({"as": life})
        except BaseException:
            self._forget()
            raise
        self._is_busy = False

    def _take(self, query: Query) -> None:
        # A repeated take gets the same fence, also after `UnknownOutcome`.
        taken = self._nodes.send("POST", self._path, "repeat", query=query)
        if "Ringfort-Fence" not in taken.headers:
            raise UnknownOutcome(f"the answer from {taken.url} has no fence: {taken.text[:200]!r}")
        self.fence = int(taken.headers["Ringfort-Fence"])
        # An empty text has a type, and no state has none.
        self.state: Any = value_of(taken) if taken.content or "Content-Type" in taken.headers else None
        self._etag = taken.headers["ETag"]

    def _forget(self) -> None:
        with self._holds.lock:
            if self._holds.latest.get(self._path) is self:
                del self._holds.latest[self._path]

    def _has_id(self) -> bool:
        return self._etag is not None and not self._is_released and self._is_alive()

    @property
    def is_valid(self) -> bool:
        """False after a release, a lost life, a save that was refused or is in doubt, and the program's `close`.
        It is also false in a forked child."""
        return self._has_id() and not self._is_closed()

    def save(self, state: Any) -> None:
        """Raises `Fenced` if another program has taken the id."""
        if this_process() != self._process:
            raise fenced("the id belongs to the parent process")
        if self._etag is None or self._is_released:
            raise fenced("the id was released, or an earlier save failed; hold it again")
        body, headers = encode(state)
        headers |= {"Ringfort-Fence": str(self.fence), "If-Match": self._etag}
        try:
            self._etag = self._nodes.ask("PUT", self._path, "repeat", headers=headers, body=body)["etag"]
        except (Refused, UnknownOutcome):
            self._etag = None
            raise
        self.state = state

    def release(self) -> None:
        """Frees the id and keeps its state. It does nothing in a forked child."""
        if this_process() != self._process:
            return
        with self._holds.lock:
            self._is_released = True
            # A later hold may have the same fence, and would lose the id.
            if self._holds.latest.get(self._path) is not self or self._is_busy:
                return
            self._is_busy = True
        try:
            self._nodes.ask("DELETE", self._path, "repeat", headers={"Ringfort-Fence": str(self.fence)})
        except Error as error:
            if not isinstance(error, Fenced) and not isinstance(error.__cause__, Fenced):
                raise
        finally:
            self._is_busy = False
        self._forget()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
