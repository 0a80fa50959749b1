"""A job that was taken from a queue, and how a worker sees it through."""

import inspect
import logging
import threading
import time
import traceback
from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import Future
from typing import Any, TypeVar

import httpx

from .answers import object_in, read, sent_at
from .blame import Place, is_planned_stop, is_transient
from .errors import Fenced, Refused, TokenError, Unavailable, UnknownOutcome
from .nodes import Nodes, Retry
from .process import this_process
from .urls import duration, spelled
from .values import encode_json, value_in

T = TypeVar("T")

log = logging.getLogger("ringfort")

# A node keeps no more of an error.
ERROR_BYTES_MAX = 1024
NOT_PLAIN = (
    "the function must finish its job before it returns; wrap an async one: lambda job: asyncio.run(handle(job))"
)


class NextTake:
    """The take that a worker adds to its reports, as their field `next`."""

    def __init__(self, group: str | None, lease: float) -> None:
        self.group, self.lease = group, lease

    def as_field(self) -> dict[str, Any]:
        # The same text as in the query of a take, which also accepts a number or a UUID.
        group = {} if self.group is None else {"group": spelled(self.group).decode()}
        return {"next": group | {"lease": duration(self.lease)}}


class Job:
    """One try of a job. Its methods raise `Fenced` if the job is no longer yours."""

    def __init__(self, nodes: Nodes, path: str, row: dict[str, Any], lease: float, sent: float) -> None:
        self.id: str = row["id"]
        self.group: str | None = row["group"]
        self.try_: int = row["try"]
        """From 1 to `tries`."""
        self.tries: int = row["tries"]
        self.value: Any = value_in(row)
        self._nodes, self._path, self._receipt = nodes, path, row["receipt"]
        self._lease, self._leased_at = lease, time.monotonic()
        self._is_lost = self._is_reported = False
        self._latest_start = sent + row["start_within_ms"] / 1000
        # A slow response has used up part of the lease.
        self._extend_at = self._leased_at + min(lease, self._latest_start - self._leased_at) / 3

    @property
    def is_lost(self) -> bool:
        """True for good once the lease has ended, or an extension was refused. Another worker may have the job."""
        if time.monotonic() >= self._leased_at + self._lease:
            self._is_lost = True
        return self._is_lost

    def done(self) -> None:
        self._is_reported = True
        self._report("done", "repeat", {})

    def fail(self, error: BaseException | str = "", *, delay: float | None = None, retry: bool = True) -> None:
        """The job is tried again after its back-off, or after `delay`. Without `retry` it is dead at once."""
        self._is_reported = True
        self._report("fail", "repeat", {"error": text_of(error), "delay": duration(delay), "retry": retry})

    def release(self) -> None:
        """Gives the try back. The job is ready again after a second."""
        self._is_reported = True
        self._report("release", "repeat", {})

    def extend(self, lease: float | None = None) -> None:
        """Begins the lease anew, by default with the same length."""
        lease = self._lease if lease is None else lease
        # A frozen node must leave time to ask another.
        response = self._report("extend", "safe", {"lease": duration(lease)}, each=min(5, self._lease / 3))
        self._leased_at, self._lease = sent_at(response), lease
        self._extend_at = self._leased_at + lease / 3

    def _report(
        self,
        verb: str,
        retry: Retry,
        fields: dict[str, Any],
        each: float = 5,
        *,
        next_take: NextTake | None = None,
        reader: Callable[[httpx.Response, float], httpx.Response] | None = None,
    ) -> httpx.Response:
        plain = {"receipt": self._receipt} | fields
        body, headers = encode_json(plain)
        first_body = encode_json(plain | next_take.as_field())[0] if next_take else None

        path, reader = f"{self._path}/{verb}", reader or read_no_content
        try:
            return self._nodes.send(
                "POST", path, retry, headers=headers, body=body, first_body=first_body, each=each, reader=reader
            )
        except Fenced:
            self._is_lost = True
            raise

    def _run(self, handle: Callable[["Job"], object], stop: threading.Event, next_take: NextTake) -> "Job | None":
        """Returns the next job if the report has leased one."""
        if time.monotonic() >= self._latest_start:
            self._deliver(self.release, stop.is_set)
            return None

        ended, process = threading.Event(), this_process()
        threading.Thread(target=self._keep, args=(ended,), daemon=True).start()
        try:
            result, failure = None, None
            try:
                result = handle(self)
            except Exception as error:
                log.exception("try %d of the job %s has failed", self.try_, self.id)
                failure = error
            except (KeyboardInterrupt, SystemExit) as error:
                if is_planned_stop(error) and this_process() == process and not self._is_reported:
                    # The process is about to end, so it does not wait through an outage.
                    self._deliver(self.release, is_over=lambda: True)
                raise

            if inspect.isawaitable(result) or isinstance(result, Generator | AsyncGenerator | Future):
                self._finish(TypeError(NOT_PLAIN), stop)
                # Going on would fail every job of the queue.
                raise TypeError(NOT_PLAIN)
            return self._finish(failure, stop, next_take) if this_process() == process else None
        finally:
            ended.set()

    def _keep(self, ended: threading.Event) -> None:
        pause = 0.0
        while not ended.wait(max(pause, self._extend_at - time.monotonic())) and not self._is_lost:
            try:
                self.extend()
                pause = 0
            except TokenError as error:
                log.warning("the lease of the job %s was not extended: %s", self.id, error)
                pause = error.retry_after
            except Unavailable as error:
                pause = max(error.retry_after, 0.1)
            except Refused:
                self._is_lost = True

    def _finish(
        self, failure: Exception | None, stop: threading.Event, next_take: NextTake | None = None
    ) -> "Job | None":
        if failure is None and self._is_reported:
            return None

        # Even if the outage has outlasted the lease: the receipt is valid until the next take.
        if failure is not None and is_transient(failure, Place(self._path, self.group)):
            self._deliver(self.release, stop.is_set)
            return None

        # A function that has seen `is_lost` may have returned early. One that has not is done, however late.
        if self._is_lost:
            log.warning("the worker has lost the job %s", self.id)
            return None

        def report() -> Job | None:
            # Only the first attempt asks for a job, because a lost answer may have leased one.
            if next_take and not (self._is_reported or stop.is_set()):
                try:
                    return self._report_and_take(failure, next_take)
                except Fenced:
                    raise
                except Refused as refused:
                    # Only the take may have been refused, for example because the token lacks the right to it.
                    log.debug("the report of the job %s takes no other: %s", self.id, refused)

            if failure is None:
                self.done()
            else:
                self.fail(failure)
            return None

        return self._deliver(report, stop.is_set)

    def _report_and_take(self, failure: Exception | None, next_take: NextTake) -> "Job | None":
        offset = time.time() - time.monotonic()
        following: Job | None = None

        def reader(streamed: httpx.Response, sent: float) -> httpx.Response:
            nonlocal following
            if streamed.status_code != 200:
                return read_no_content(streamed, sent)

            response = read(streamed, sent)
            # The monotonic clock stands still while a device sleeps.
            slept = max(0.0, time.time() - time.monotonic() - offset)
            try:
                (row,) = (object_in(response.content) or {})["jobs"]
                following = Job(self._nodes, self._path, row, next_take.lease, sent - slept)
            except (KeyError, TypeError, ValueError, AttributeError) as error:
                raise httpx.RemoteProtocolError(f"the answer is not a node's: {response.text[:200]!r}") from error
            return response

        verb, fields = ("done", {}) if failure is None else ("fail", {"error": text_of(failure)})
        self._is_reported = True
        self._report(verb, "repeat", fields, next_take=next_take, reader=reader)
        return following

    def _deliver(self, report: Callable[[], T], is_over: Callable[[], bool]) -> T | None:
        """Repeats a report through an outage."""
        while True:
            try:
                return report()
            except (Refused, TokenError, Unavailable, UnknownOutcome) as error:
                log.warning("the report of the job %s has failed: %s", self.id, error)
                if isinstance(error, Refused):
                    return None
                self._nodes.pause(error.retry_after, is_over)
                if is_over() or self._nodes.is_closed:
                    return None


def text_of(error: BaseException | str) -> str:
    text = "".join(traceback.format_exception_only(error)).strip() if isinstance(error, BaseException) else str(error)
    # JSON cannot carry half of a surrogate pair, which a file name can hold.
    return text.encode(errors="backslashreplace")[:ERROR_BYTES_MAX].decode(errors="ignore")


def read_no_content(streamed: httpx.Response, sent: float) -> httpx.Response:
    """Any other success, such as a proxy's page, counts as a lost answer."""
    response = read(streamed, sent)
    if not response.is_error and not response.has_redirect_location and response.status_code != 204:
        raise httpx.RemoteProtocolError(f"the answer is not a node's: {response.text[:200]!r}")
    return response
