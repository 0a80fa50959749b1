"""A process with a heartbeat, which holds ids of a register and takes runs of tasks."""

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any, Self

from .errors import Error, Fenced, Refused, Unavailable, UnknownOutcome
from .nodes import Nodes
from .values import Key, encode, path_of, value_of

log = logging.getLogger("ringfort")


def fenced(detail: str) -> Fenced:
    return Fenced(409, {"code": "fenced", "detail": detail})


class Program:
    def __init__(self, nodes: Nodes, name: str, url: str | None, patience: float) -> None:
        self._nodes, self._name, self._url, self._patience = nodes, name, url, patience
        self._closed = threading.Event()
        self._runs: dict[str, Run] = {}
        self._turns: dict[str, threading.Lock] = {}
        self._fences: dict[str, int] = {}  # by task, from the last heartbeat
        self._unreported: dict[str, dict[str, Any]] = {}
        self.life: str | None = None
        """The id of this process in the cluster. It changes when others have taken over its ids."""
        # A predecessor of the same name, such as this program before a crash, keeps the name for its patience.
        deadline = time.monotonic() + patience + nodes.timeout
        while self.life is None:
            try:
                self._beat()
            except (Refused, UnknownOutcome) as error:
                if time.monotonic() > deadline or (isinstance(error, Refused) and error.code != "name_taken"):
                    raise
                time.sleep(0.5)
        threading.Thread(target=self._keep_beating, daemon=True).start()

    def _beat(self) -> None:
        body, _ = encode({"life": self.life, "url": self._url, "patience": f"{round(self._patience * 1000)}ms"})
        path, sent = path_of("programs", self._name), time.monotonic()
        # A frozen node must not use up the patience.
        lease = self._nodes.send("PUT", path, "safe", body=body, each=self._patience / 5).json()
        self.life, self._fences = lease["life"], dict(lease["fences"])
        for task, run in list(self._runs.items()):
            if lease["fences"].get(task) == run.fence:
                run.good_until = max(run.good_until, sent + lease["good_for_ms"] / 1000)

    def _keep_beating(self) -> None:
        while not self._closed.wait(self._patience / 4) and not self._nodes.http.is_closed:
            try:
                self._beat()
            except Error as error:
                log.warning("the heartbeat of %s failed: %s", self._name, error)
                if isinstance(error, Refused) and error.code in ("life_over", "name_taken"):
                    self.life = None

    def _living(self) -> str:
        if (life := self.life) is None:
            raise Unavailable(f"{self._name} has lost its ids, and not yet begun a new life")
        return life

    def hold(self, register: str, id: Key) -> "Held":
        """Takes an id, or raises `HeldByOther`. Use the result in a `with`, or call its `release`."""
        return Held(self._nodes, self, path_of("register", register, id), self._living())

    @contextmanager
    def take(self, task: str) -> Iterator["Run"]:
        """Waits until this program gets a run, also through outages. An exception in the block fails the try."""
        with self._turns.setdefault(task, threading.Lock()):
            yield from self._run(task)

    def _run(self, task: str) -> Iterator["Run"]:
        run = self._runs[task] = self._wait_for(task)
        try:
            yield run
        except BaseException as error:
            self._unreported[task] = {"fence": run.fence, "outcome": "failed", "note": repr(error)[:1024]}
            with suppress(Error):
                self._report(task)
            raise
        else:
            self._unreported[task] = {"fence": run.fence, "outcome": "ok", "note": run.note[:1024]}
            self._report(task)
        finally:
            del self._runs[task]

    def _wait_for(self, task: str) -> "Run":
        """Heartbeats renew each try that this program has, also one that it has not heard of or could not end."""
        while not self._closed.is_set() and not self._nodes.http.is_closed:
            try:
                if task in self._unreported:
                    self._report(task)
                if (fence := self._fences.pop(task, None)) is None:
                    query = {"as": self._living(), "wait": "5s"}
                    taken = self._nodes.send("POST", path_of("tasks", task, "take"), "safe", query=query, wait=5)
                    if taken.status_code != 200:
                        continue
                    fence = taken.json()["fence"]
                # The lease of a take counts from an unknown moment of its wait.
                sent, (body, _) = time.monotonic(), encode({"fence": fence})
                return Run(self._nodes.send("POST", path_of("tasks", task, "beat"), "safe", body=body).json(), sent)
            except Error as error:
                if isinstance(error, Refused) and error.code not in ("fenced", "life_over", "name_taken"):
                    raise
                time.sleep(0.1)
        raise Unavailable(f"{self._name} is closed")

    def _report(self, task: str) -> None:
        body, _ = encode(self._unreported[task])
        try:
            self._nodes.send("POST", path_of("tasks", task, "done"), "repeat", body=body)
        except Refused:
            del self._unreported[task]
            raise
        del self._unreported[task]

    def close(self) -> None:
        """Ends the heartbeat. What this program still holds is free after its patience."""
        self._closed.set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Run:
    """One try of a task. Set `note` for its row in the ledger."""

    def __init__(self, lease: dict[str, Any], asked: float) -> None:
        self.tick = datetime.fromisoformat(lease["tick"])
        self.fence: int = lease["fence"]
        self.try_number: int = lease["try"]
        self.note = ""
        self.good_until: float = asked + lease["good_for_ms"] / 1000

    def check(self) -> None:
        """Raises `Fenced` once another worker may have this run. Call it between steps of long work."""
        if time.monotonic() >= self.good_until:
            raise fenced(f"the lease of fence {self.fence} has run out")


class Held:
    """An id of a register, with its last saved `state`. One thread at a time may use it."""

    def __init__(self, nodes: Nodes, program: Program, path: str, life: str) -> None:
        self._nodes, self._program, self._path, self._life = nodes, program, path, life
        # A repeated take gets the same fence, also after `UnknownOutcome`.
        taken = nodes.send("POST", path, "repeat", query={"as": life})
        self.fence = int(taken.headers["Ringfort-Fence"])
        self.state: Any = value_of(taken) if taken.content else None
        self._etag: str | None = taken.headers["ETag"]

    @property
    def is_valid(self) -> bool:
        """False after a release, a lost life, or a save that was refused or is in doubt. Then hold the id anew."""
        return self._etag is not None and self._program.life == self._life

    def save(self, state: Any) -> None:
        """Raises `Fenced` if another program has taken the id."""
        if self._etag is None:
            raise fenced("the id was released, or an earlier save failed; hold it again")
        body, headers = encode(state)
        headers |= {"Ringfort-Fence": str(self.fence), "If-Match": self._etag}
        try:
            self._etag = self._nodes.send("PUT", self._path, "repeat", headers=headers, body=body).json()["etag"]
        except (Refused, UnknownOutcome):
            self._etag = None
            raise
        self.state = state

    def release(self) -> None:
        """Frees the id and keeps its state."""
        self._etag = None
        try:
            self._nodes.send("DELETE", self._path, "repeat", headers={"Ringfort-Fence": str(self.fence)})
        except Error as error:
            if not isinstance(error, Fenced) and not isinstance(error.__cause__, Fenced):
                raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
