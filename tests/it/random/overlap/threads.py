"""Threads and waits. The first failure in any thread ends the waits of all others."""
import contextlib
import threading
import time

from nodes import PATIENCE, BadAnswer, Violation

POLL_SECONDS = 0.4


class Stopped(Exception):
    """The run is over, so this thread gives up."""


class Breach(BadAnswer):
    """A final violation, with its kind."""

    def __init__(self, kind, why):
        super().__init__(why)
        self.kind = kind


def ensure(kind, holds, why):
    """Fails the run. In contrast, a failed `require` within `Threads.until` only means "not yet"."""
    if not holds:
        raise Breach(kind, why)


class Spans:
    """Tells whether something, such as an outage, was going on at any moment since a given time."""

    def __init__(self):
        self.open = []
        self.last_end = float("-inf")

    @contextlib.contextmanager
    def during(self):
        self.open.append(None)
        try:
            yield
        finally:
            self.last_end = time.monotonic()
            self.open.pop()

    def any_since(self, moment):
        return bool(self.open) or self.last_end >= moment


class Threads:
    def __init__(self):
        self.all = []
        self.failure = None
        self.stopped = threading.Event()

    def spawn(self, work, *arguments):
        def guarded():
            try:
                work(*arguments)
            except Exception as error:
                self.stop(error)

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        self.all.append(thread)
        return thread

    def stop(self, failure=None):
        # Later failures are only effects of the stop.
        if not self.stopped.is_set():
            self.failure = failure
            self.stopped.set()

    def sleep(self, seconds):
        if self.stopped.wait(seconds):
            raise Stopped

    def join(self, threads):
        while any(thread.is_alive() for thread in threads):
            self.sleep(0.1)
        self.sleep(0)

    def until(self, kind, check, excuse=None):
        """Repeats a check until it passes. The timeout begins anew after each span of `excuse`."""
        begin = time.monotonic()
        while True:
            try:
                return check()
            except BadAnswer:
                raise
            except Violation as violation:
                horizon = time.monotonic() - PATIENCE
                is_in_time = begin > horizon or excuse and excuse.any_since(horizon)
                ensure(kind, is_in_time, f"still after {PATIENCE} s: {violation}")

            self.sleep(POLL_SECONDS)
