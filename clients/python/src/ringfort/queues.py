"""Puts jobs into a queue, takes them, and looks after the dead ones."""

import inspect
import logging
import re
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, TypeVar

import httpx

from .answers import object_in, read, retry_after
from .blame import Place, note_refused_put
from .errors import Error, TokenError, Unavailable
from .jobs import NOT_PLAIN, Job, NextTake
from .nodes import Nodes, Retry
from .urls import duration, path_of
from .values import encode, encode_json, value_in

T = TypeVar("T")

log = logging.getLogger("ringfort")

# Keeps a worker slow if something answers at once and names no pause.
ROUND_S = 0.5


@dataclass(frozen=True)
class PutResult:
    id: str
    duplicate: bool
    """The queue already knew this `once` key, and made no new job. The earlier one may be done or dead."""


@dataclass(frozen=True)
class Counts:
    ready: int
    running: int
    delayed: int
    dead: int
    displaced: int
    oldest: datetime | None
    """Since when a job has waited for a worker."""


@dataclass(frozen=True)
class WaitingJob:
    id: str
    group: str | None
    value: Any
    state: str
    """`ready`, `running` or `delayed`."""
    error: str | None
    """The error of its last try."""
    until: datetime | None
    """The end of its delay, lease or back-off."""


@dataclass(frozen=True)
class DeadJob:
    id: str
    group: str | None
    value: Any
    cause: str
    """`expired`, `failed` or `abandoned`."""
    error: str | None
    died_at: datetime


class Queue:
    """A bucket of kind `queue`. Threads may share it."""

    def __init__(self, nodes: Nodes, name: str) -> None:
        self._nodes, self._path, self.name = nodes, path_of("queue", name), name

    def put(
        self,
        value: Any,
        *,
        group: str | None = None,
        delay: float | None = None,
        ttl: float | None = None,
        tries: int | None = None,
        backoff: float | None = None,
        once: str | None = None,
    ) -> str:
        """Returns the job's id, or that of the earlier job with this `once` key. A full group raises `Refused`."""
        return self.put_job(value, group=group, delay=delay, ttl=ttl, tries=tries, backoff=backoff, once=once).id

    def put_job(
        self,
        value: Any,
        *,
        group: str | None = None,
        delay: float | None = None,
        ttl: float | None = None,
        tries: int | None = None,
        backoff: float | None = None,
        once: str | None = None,
    ) -> PutResult:
        """As `put`, and also says whether the put was a duplicate."""
        if once is not None and not re.fullmatch(r"[!-~]([ -~]*[!-~])?", once):
            raise ValueError("`once` is one line of ASCII without spaces at its ends")

        body, headers = encode(value)
        headers["Idempotency-Key"] = once or str(uuid.uuid4())
        query = {
            "group": group,
            "delay": duration(delay),
            "ttl": duration(ttl),
            "tries": tries,
            "backoff": duration(backoff),
        }

        try:
            result, _ = self._ask("POST", "", "repeat", put_result_in, query=query, headers=headers, body=body)
        except Error as error:
            note_refused_put(error, Place(self._path, None if group is None else str(group)))
            raise

        # A generated key can only match an earlier try of this very call.
        return PutResult(result.id, result.duplicate and once is not None)

    def take(self, *, group: str | None = None, wait: float = 0, lease: float = 60, limit: int = 1) -> list[Job]:
        """Up to `limit` jobs; none if none is ready within `wait`. Nothing extends their leases for you."""
        end = time.monotonic() + wait
        jobs, pause = self._take(group, wait, lease, limit, lambda: False)
        if pause and not jobs:
            self._nodes.pause(min(pause, end - time.monotonic()))
        return jobs

    def work(
        self,
        handle: Callable[[Job], object],
        *,
        group: str | None = None,
        wait: float = 5,
        lease: float = 60,
        stop: threading.Event | None = None,
    ) -> None:
        """Calls `handle` for one job after the other, also through outages. A return means done, and an exception a
        failed try. A planned stop or a transient refusal by Ringfort gives the try back. After `stop` it finishes its
        job, or its take, which lasts up to `wait`, and starts no further job."""
        if not callable(handle) or inspect.iscoroutinefunction(handle):
            raise TypeError(NOT_PLAIN)
        stop, next_take = stop or threading.Event(), NextTake(group, lease)
        while not stop.is_set():
            began = time.monotonic()
            try:
                jobs, pause = self._take(group, wait, lease, 1, stop.is_set)
            except (TokenError, Unavailable) as error:
                if self._nodes.is_closed:
                    raise
                log.warning("the queue %s is out of reach: %s", self.name, error)
                jobs, pause = [], error.retry_after
            if jobs:
                run_chain(jobs[0], handle, stop, next_take)
            elif (pause := max(pause, began + ROUND_S - time.monotonic())) > 0:
                # Not `stop.wait`, which takes a lock that a signal handler's `stop.set` needs.
                self._nodes.pause(pause, stop.is_set)

    def counts(self) -> Counts:
        """They can be a moment old."""
        return self._ask("GET", "", "safe", counts_in)[0]

    def waiting(self) -> Iterator[WaitingJob]:
        """The jobs that are not dead. Those in a back-off come before ready ones. Pages are read as you iterate."""
        return self._list("/waiting", waiting_job)

    def retry_now(self, id: str | None = None, *, group: str | None = None) -> int:
        """Ends the back-off or delay of waiting jobs, and returns how many had one."""
        return self._order("/waiting/retry", id=id, group=group)[0]

    def dead(self) -> Iterator[DeadJob]:
        """The latest deaths first. Pages are read as you iterate."""
        return self._list("/dead", dead_job)

    def retry(self, id: str | None = None, *, group: str | None = None, all: bool = False) -> tuple[int, int]:
        """Puts dead jobs back. Returns how many, and how many are left because their group is full."""
        return self._order("/dead/retry", id=id, group=group, all=all)

    def drop(self, id: str | None = None, *, group: str | None = None, all: bool = False) -> int:
        """Removes dead jobs, and returns how many."""
        return self._order("/dead/drop", id=id, group=group, all=all)[0]

    def cancel(self, id: str | None = None, *, group: str | None = None) -> int:
        """Removes jobs that are not dead, and returns how many."""
        return self._order("/cancel", id=id, group=group)[0]

    def _list(self, path: str, job_of: Callable[[dict[str, Any]], T]) -> Iterator[T]:
        def page_in(answer: dict[str, Any]) -> tuple[list[T], str | None]:
            return [job_of(row) for row in rows_in(answer)], answer.get("next")

        after = None
        while True:
            jobs, after = self._ask("GET", path, "safe", page_in, query={"after": after})[0]
            yield from jobs
            if not after:
                return

    def _take(
        self, group: str | None, wait: float, lease: float, limit: int, is_over: Callable[[], bool]
    ) -> tuple[list[Job], float]:
        offset = time.time() - time.monotonic()

        def jobs_in(answer: dict[str, Any]) -> list[Job]:
            # The monotonic clock stands still while a device sleeps.
            sent = answer["sent"] - max(0.0, time.time() - time.monotonic() - offset)
            return [Job(self._nodes, self._path, row, lease, sent) for row in rows_in(answer)]

        query = {"group": group, "wait": duration(wait), "lease": duration(lease), "limit": limit}
        # The jobs of a lost answer come again after their lease.
        return self._ask("POST", "/take", "safe", jobs_in, query=query, wait=wait, is_over=is_over)

    def _order(self, below: str, **selection: object) -> tuple[int, int]:
        body, headers = encode_json(selection)
        # A repeat could meet jobs that have come or died meanwhile, so the one try gets all the time.
        return self._ask("POST", below, "once", changes_in, headers=headers, body=body, each=self._nodes.timeout)[0]

    def _ask(
        self, method: str, below: str, retry: Retry, parse: Callable[[dict[str, Any]], T], **options: Any
    ) -> tuple[T, float]:
        """The parsed answer and its `Retry-After`. A success that `parse` cannot read counts as a lost answer.
        `parse` also gets the time at which the request was `sent`."""
        parsed: list[T] = []

        def reader(streamed: httpx.Response, sent: float) -> httpx.Response:
            response = read(streamed, sent)
            if not response.is_error and not response.has_redirect_location:
                try:
                    parsed.append(parse((object_in(response.content) or {}) | {"sent": sent}))
                except (KeyError, TypeError, ValueError, AttributeError) as error:
                    raise httpx.RemoteProtocolError(f"the answer is not a node's: {response.text[:200]!r}") from error
            return response

        response = self._nodes.send(method, self._path + below, retry, reader=reader, **options)
        return parsed[-1], retry_after(response)


def run_chain(job: Job, handle: Callable[[Job], object], stop: threading.Event, next_take: NextTake) -> None:
    """Runs the job, and then each one that a report brings."""
    while following := job._run(handle, stop, next_take):
        if stop.is_set():
            following._deliver(following.release, stop.is_set)
            return
        job = following


def put_result_in(answer: dict[str, Any]) -> PutResult:
    # `duplicate` has no default, because a gateway's own JSON may well have an `id`.
    return PutResult(str(answer["id"]), bool(answer["duplicate"]))


def rows_in(answer: dict[str, Any]) -> list[dict[str, Any]]:
    if not isinstance(rows := answer["jobs"], list):
        raise TypeError("`jobs` is no list")
    return rows


def counts_in(answer: dict[str, Any]) -> Counts:
    oldest = datetime.fromisoformat(answer["oldest"]) if answer["oldest"] else None
    return Counts(answer["ready"], answer["running"], answer["delayed"], answer["dead"], answer["displaced"], oldest)


def waiting_job(row: dict[str, Any]) -> WaitingJob:
    until = datetime.fromisoformat(row["until"]) if "until" in row else None
    return WaitingJob(row["id"], row["group"], value_in(row), row["state"], row.get("error"), until)


def dead_job(row: dict[str, Any]) -> DeadJob:
    died_at = datetime.fromisoformat(row["died_at"])
    return DeadJob(row["id"], row["group"], value_in(row), row["cause"], row.get("error"), died_at)


def changes_in(answer: dict[str, Any]) -> tuple[int, int]:
    return answer["jobs"], answer["left"]
