"""The stream of a bucket's changes, or of the app's `ctx.live`."""

import json
import math
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

import httpx

from . import reads
from .answers import ServerClock, is_from_app, read
from .errors import Refused, Unavailable, refusal
from .nodes import NOT_NOW, Nodes, Tries
from .process import this_process
from .tokens import authorization
from .urls import Key, path_of, query_string
from .values import key_in, only, presence_value_in, value_in

# A node sends a beat every 5 s.
SILENCE_S = 15.0


@dataclass(frozen=True)
class Event:
    """`put` and `delete` name a key. After `reset` any key may have changed. `lost` says that the stream broke off:
    changes go unheard until the next `reset`."""

    kind: Literal["put", "delete", "reset", "lost"]
    key: Key = ""
    is_presence: bool = False
    values: tuple[Any, ...] = field(default=(), hash=False)
    """Of a `put`, if the watch asks for values. `watch_app` leaves out what its stream does not carry."""
    expires: float = field(default=math.inf, compare=False)
    """When the TTL of a `put` ends, by `time.monotonic()`."""
    etag: str | None = field(default=None, compare=False)

    @property
    def value(self) -> Any:
        """As `Entry.value`."""
        if not self.values:
            raise ValueError("only a `put` has a value: in a watch with values=True, or if the app's stream carried it")
        return only(self.key, self.values)


def parse(chunks: Iterator[bytes]) -> Iterator[tuple[str, Any]]:
    # `iter_lines` would also split at U+2028, which a key may contain.
    rest = b""
    for chunk in chunks:
        *events, rest = (rest + chunk).split(b"\n\n")
        for event in events:
            fields = dict(line.partition(b": ")[::2] for line in event.split(b"\n"))
            if b"event" in fields:
                yield fields[b"event"].decode(), json.loads(fields.get(b"data") or b"{}")


def change_in(data: dict[str, Any], clock: ServerClock, nodes: Nodes, bucket: str | None, with_values: bool) -> Event:
    key, is_presence = key_in(data), "presence" in data
    if data["deleted"]:
        return Event("delete", key, is_presence)
    expires, etag = clock.local(data.get("expires")), data["etag"]
    if not with_values or is_presence:
        return Event("put", key, is_presence, (presence_value_in(data),) if with_values else (), expires, etag)
    values = (value_in(data),) if "content_type" in data else ()
    if values and expires > time.monotonic():
        return Event("put", key, False, values, expires, etag)
    # An event leaves out siblings and large values. And near its end, only a node knows whether a value still lives.
    if bucket is None:
        return Event("put", key, False, (), expires, etag)
    entry = reads.get(nodes, bucket, key)
    return Event("put", key, False, entry.values, entry.expires, entry.etag) if entry else Event("delete", key)


def follow(
    nodes: Nodes, bucket: str, prefix: Key, with_values: bool = False, is_over: Callable[[], bool] = lambda: False
) -> Iterator[Event]:
    target = path_of("changes", bucket) + query_string({"prefix": prefix, "values": with_values or None})
    yield from events_of(nodes, target, bucket, with_values, is_over)


def events_of(
    nodes: Nodes, target: str, bucket: str | None, with_values: bool, is_over: Callable[[], bool] = lambda: False
) -> Iterator[Event]:
    """`bucket` is None for a stream of the app, whose bucket the caller neither knows nor may read."""
    tries, deadline = Tries(nodes), time.monotonic() + nodes.timeout
    failure: Exception | str = "no answer"
    url: str | None = None
    was_unauthorized = False
    while not is_over():
        if (next_url := tries.next(deadline, is_over)) is None:
            if is_over():
                return
            raise tries.give_up(
                Unavailable, f"the watch of {bucket or target}: the last try, at {url}, ended with", failure
            )

        token, is_node_healthy = nodes.tokens.current(nodes.timeout), False
        url, process, sent = next_url, this_process(), time.monotonic()
        was_heard, others, failure = False, [], "the stream has ended"
        # A proxy that compresses would hold events back.
        headers, timeout = {"Accept-Encoding": "identity"} | authorization(token), httpx.Timeout(SILENCE_S, connect=2)
        try:
            # Not the shared pool: a forked child that drops this stream would wait for the parent's lock of it.
            with nodes.connect() as http, http.stream("GET", url + target, headers=headers, timeout=timeout) as stream:
                if stream.status_code != 200:
                    tries.heed(url, stream)
                    raise refusal(read(stream, sent))
                if is_from_app(stream) and not stream.headers.get("Content-Type", "").startswith("text/event-stream"):
                    raise Refused(200, {"detail": "the handler did not return ctx.live"})

                clock, was_unauthorized = ServerClock(stream, sent), False
                for name, data in parse(stream.iter_bytes()):
                    was_heard, deadline = True, math.inf
                    if is_over() or nodes.is_closed:
                        break
                    if name == "change":
                        yield change_in(data, clock, nodes, bucket, with_values)
                    elif name == "reset":
                        yield Event("reset")
                    elif name == "beat" and "at" in data:
                        clock.hear(data["at"])
                    elif name == "end":
                        others, is_node_healthy = data.get("nodes", []), data.get("reason") in ("access", "renew")
                    if this_process() != process:
                        break  # what follows on this connection is the parent's
        # After an unreadable event, the `reset` of the next stream says that something was missed.
        except (httpx.RequestError, Refused, Unavailable, ValueError, RecursionError) as error:
            # The token may have expired on its way to the node.
            is_unauthorized = isinstance(error, Refused) and error.status == 401 and not was_heard
            if is_unauthorized and nodes.tokens.can_renew and not was_unauthorized:
                failure, was_unauthorized = error, True
                continue

            if isinstance(error, Refused) and error.status < 500 and error.status not in NOT_NOW:
                raise
            if isinstance(error, Refused) and error.status == 500 and bucket is None:
                raise  # each repeat would count towards a rollback of the app
            failure = error
        if not is_node_healthy:
            nodes.demote(url, others)
        if was_heard:
            yield Event("lost")
        time.sleep(random.uniform(0.1, 0.5))
