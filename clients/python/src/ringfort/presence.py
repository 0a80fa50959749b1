"""Says that a device is online, and lists those that are."""

import logging
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, Self

from .errors import Error
from .nodes import Nodes
from .process import this_process
from .urls import duration, path_of
from .values import encode_json, presence_value_in

log = logging.getLogger("ringfort")


@dataclass(frozen=True)
class Present:
    id: str
    state: Literal["present", "unknown"]
    """`unknown` while the node of its last renewal is down."""
    since: datetime
    value: Any


class Presence:
    """An id that a thread renews until `leave`. In a forked child it does nothing."""

    def __init__(
        self, nodes: Nodes, bucket: str, id: str, value: Any, ttl: float, on_error: Callable[[Error], object] | None
    ) -> None:
        self._nodes, self._path, self._query = nodes, path_of("presence", bucket, id), {"ttl": duration(ttl)}
        # Presence keeps no content type, so the text "12" would come back as a number unless it is sent as JSON.
        self._body = None if value is None else encode_json(value)[0]
        self._ttl, self._on_error, self._process = float(ttl), on_error, this_process()
        self._left, self._has_departed, self._sending = threading.Event(), False, threading.Lock()
        self._renew()
        threading.Thread(target=self._keep_renewing, daemon=True).start()

    def _renew(self) -> None:
        with self._sending:
            if not self._left.is_set():
                # A frozen node must not use up the TTL.
                each, body, is_over = min(5, self._ttl / 4), self._body, self._left.is_set
                self._nodes.ask("PUT", self._path, "repeat", query=self._query, body=body, each=each, is_over=is_over)

    def _keep_renewing(self) -> None:
        pause = 0.0
        while not self._left.wait(max(pause, self._ttl / 3)) and not self._nodes.is_closed:
            try:
                pause = 0
                self._renew()
            except Error as error:
                pause = error.retry_after
                if not self._left.is_set() and not self._nodes.is_closed:
                    self._report(error)

    def _report(self, error: Error) -> None:
        if self._on_error is None:
            log.warning("the renewal of %s failed: %s", self._path, error)
            return
        try:
            self._on_error(error)
        except Exception:
            log.exception("on_error failed, and the renewals of %s go on", self._path)

    def leave(self) -> None:
        """Ends the renewals, and departs at once."""
        if this_process() != self._process:
            return
        self._left.set()
        # A renewal that is on its way would bring the id back.
        with self._sending:
            if not self._has_departed:
                self._nodes.ask("DELETE", self._path, "repeat")
                self._has_departed = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.leave()


def present_ids(nodes: Nodes, bucket: str, prefix: bytes) -> Iterator[Present]:
    after = None
    while True:
        page = nodes.ask("GET", path_of("presence", bucket), "safe", query={"prefix": prefix, "after": after})
        for row in page["ids"]:
            yield Present(row["id"], row["state"], datetime.fromisoformat(row["since"]), presence_value_in(row))
        if not (after := page["next"]):
            return
