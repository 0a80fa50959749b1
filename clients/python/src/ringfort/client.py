"""The calls that a program makes."""

import logging
import os
import random
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Self

import httpx

from .errors import ConditionFailed, Error, Refused, Unavailable, UnknownOutcome
from .nodes import Nodes, Query, Retry
from .program import Program
from .values import Entry, Key, encode, entry_of, key_in, path_of, value_in, value_of
from .watch import Cache, Event, follow

log = logging.getLogger("ringfort")


@dataclass(frozen=True)
class Document:
    version: int
    value: Any
    since: datetime
    is_final: bool
    """For a read with `at`: this answer never changes."""


class Client:
    """A connection to a cluster. Threads may share it. All times are in seconds.

    `url` names one node or several; the client finds the others unless `discover` is false. The defaults come from
    RINGFORT_URL, RINGFORT_TOKEN and RINGFORT_CA. `timeout` limits all tries of one request together.
    """

    def __init__(
        self,
        url: str | Iterable[str] | None = None,
        token: str | None = None,
        *,
        ca: str | None = None,
        timeout: float = 20,
        discover: bool = True,
    ) -> None:
        url, token = url or os.environ.get("RINGFORT_URL"), token or os.environ.get("RINGFORT_TOKEN")
        if not url or not token:
            raise ValueError("give a URL and a token, or set RINGFORT_URL and RINGFORT_TOKEN")
        urls = url.split(",") if isinstance(url, str) else list(url)
        self._nodes = Nodes(urls, token.strip(), ca or os.environ.get("RINGFORT_CA"), timeout, discover)

    @property
    def nodes(self) -> list[str]:
        """The known nodes. The next request goes to the first."""
        return list(self._nodes.order)

    def request(
        self,
        method: str,
        path: str,
        value: Any = None,
        *,
        query: Query | None = None,
        headers: Mapping[str, str] | None = None,
        repeat: bool = False,
    ) -> httpx.Response:
        """Any other route, with the same failover. With `repeat`, a write in doubt is sent again under one
        Idempotency-Key; use it only for a route that honours that key, or is safe to repeat."""
        body, own = (None, {}) if value is None else encode(value)
        own |= write_headers() if repeat else {}
        retry: Retry = "safe" if method in ("GET", "HEAD") else "repeat" if repeat else "once"
        merged = httpx.Headers(own)
        merged.update(headers)
        return self._nodes.send(method, path, retry, query=query, headers=merged, body=body)

    def create_bucket(self, name: str, kind: str = "lww", **options: Any) -> None:
        """Creates a bucket, or changes its options, such as `ttl="7d"`."""
        self.request("PUT", path_of("buckets", name), {"kind": kind, **options}, repeat=True)

    def get(self, bucket: str, key: Key) -> Entry | None:
        response = self._find(path_of("kv", bucket, key), "no_such_key")
        return entry_of(key, response) if response else None

    def put(
        self,
        bucket: str,
        key: Key,
        value: Any,
        *,
        ttl: float | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
    ) -> None:
        """Stores bytes, text, or anything else as JSON. The conditions need a `strong` bucket."""
        body, headers = encode(value)
        headers |= write_headers(if_match) | ({"If-None-Match": "*"} if if_absent else {})
        query = {"ttl": duration(ttl)}
        self._nodes.send("PUT", path_of("kv", bucket, key), "repeat", query=query, headers=headers, body=body)

    def delete(self, bucket: str, key: Key, *, if_match: str | None = None) -> None:
        self.request("DELETE", path_of("kv", bucket, key), headers=write_headers(if_match), repeat=True)

    def patch(self, bucket: str, key: Key, operations: dict[str, Any], *, strong: bool = False) -> None:
        """Changes fields in a `map` bucket. A repeated `add` could count twice in a merged field, so a patch in doubt is
        sent again only if you say that its fields are `strong`."""
        self.request("PATCH", path_of("kv", bucket, key), operations, headers=write_headers(), repeat=strong)

    def update(self, bucket: str, key: Key, change: Callable[[Any], Any], default: Any = None) -> Any:
        """Compare-and-set in a `strong` bucket: stores and returns `change(value)`, or `change(default)` for an absent
        key. If a rival writes in between, `change` runs again."""
        deadline = time.monotonic() + self._nodes.timeout
        while True:
            began, old = time.monotonic(), self.get(bucket, key)
            new = change(old.value if old else default)
            try:
                self.put(bucket, key, new, if_match=old.etag if old else None, if_absent=not old)
            except ConditionFailed:
                if time.monotonic() > deadline:
                    raise
                time.sleep(random.uniform(0, min(1, 2 * (time.monotonic() - began))))
            else:
                return new

    def scan(
        self, bucket: str, prefix: Key = "", *, start: Key | None = None, before: Key | None = None, reverse: bool = False
    ) -> Iterator[Entry]:
        """The keys with a prefix in byte order, with their values. Pages are read as you iterate."""
        return self._pages(bucket, {"prefix": prefix, "from": start, "before": before}, reverse)

    def find(
        self,
        bucket: str,
        index: str,
        equals: str | float | None = None,
        *,
        starts: str | None = None,
        start: str | float | None = None,
        before: str | float | None = None,
        prefix: Key = "",
        reverse: bool = False,
    ) -> Iterator[Entry]:
        """The keys whose indexed field equals a value, starts with a text, or lies in a range."""
        query = {"index": index, "equals": equals, "starts": starts, "from": start, "before": before, "prefix": prefix}
        return self._pages(bucket, query, reverse)

    def _pages(self, bucket: str, query: Query, reverse: bool) -> Iterator[Entry]:
        query = {**query, "values": "true", "reverse": "true" if reverse else None}
        while True:
            page = self.request("GET", path_of("kv", bucket), query=query).json()
            for row in page["keys"]:
                yield Entry(key_in(row), row["etag"], tuple(map(value_in, row.get("siblings") or [row])))
            if not (after := key_in(page, "next")):
                return
            query = {**query, "after": after}

    def watch(self, bucket: str, prefix: Key = "") -> Iterator[Event]:
        """Each changed key, for ever. It begins with `reset`, and moves to another node by itself. Only the first
        connection has the `timeout`."""
        return follow(self._nodes, bucket, prefix)

    def cache(self, bucket: str, prefix: str = "", size: int = 10_000) -> Cache:
        """Keeps the `size` last used keys in memory, and drops each when it changes or expires."""
        return Cache(self._nodes, lambda key: self.get(bucket, key), bucket, prefix, size)

    def cached(self, bucket: str, id: Key, compute: Callable[[], Any], of: Iterable[str] = ()) -> Any:
        """A result that the cluster keeps until one of the keys `of` (each `BUCKET/KEY`) changes. One caller computes a
        missing one, and the others wait. Read those keys inside `compute`."""
        path, sources = path_of("cache", bucket, id), {"of": list(of)}
        try:
            return value_of(self._nodes.send("GET", path, "safe", query={**sources, "wait": "35s"}, wait=35))
        except Refused as miss:
            if miss.code != "cache_miss":
                raise
            ticket = miss.problem.get("ticket")
        if not ticket:  # this token may not write
            return compute()
        headers = {"Ringfort-Ticket": ticket}
        try:
            result = compute()
        except Exception:
            with suppress(Error):
                self.request("DELETE", path, query=sources, headers=headers)
            raise
        body, kind = encode(result)
        # If a source has changed meanwhile or the cluster is away, the next caller computes again.
        try:
            self._nodes.send("PUT", path, "repeat", query=sources, headers=headers | kind, body=body)
        except (Unavailable, UnknownOutcome, Refused) as error:
            if isinstance(error, Refused) and error.code != "sources_changed":
                raise
        return result

    def document(self, name: str, at: datetime | None = None) -> Document | None:
        """The version that holds now, or at that time."""
        response = self._find(path_of("documents", name), "no_version", {"at": instant(at)})
        if not response:
            return None
        headers = response.headers
        since, is_final = datetime.fromisoformat(headers["Ringfort-From"]), headers.get("Ringfort-Final") == "true"
        return Document(int(headers["ETag"].strip('"')), value_of(response), since, is_final)

    def put_document(self, name: str, value: Any, since: datetime | None = None, if_match: int | None = None) -> int:
        """Adds a version that holds from now or from `since`, and returns its number."""
        headers = {} if if_match is None else {"If-Match": f'"{if_match}"'}
        path, query = path_of("documents", name), {"from": instant(since)}
        # Without a condition, a late repeat could replace a version that somebody else has added meanwhile.
        return int(self.request("PUT", path, value, query=query, headers=headers, repeat=bool(headers)).json()["version"])

    def program(self, name: str, url: str | None = None, patience: float = 10) -> Program:
        """Starts a heartbeat. After `patience` without one, others may take this program's ids and runs."""
        return Program(self._nodes, name, url, patience)

    def consume(self, sink: str, *, follow: bool = True, lease: float = 60) -> Iterator[list[dict[str, Any]]]:
        """Batches of CloudEvents from a pull sink. A batch is confirmed when the loop asks for the next one, so it comes
        again after an exception, a `break` or a crash. With `follow` it never ends, and waits through outages."""
        wait = 10 if follow else 1
        query = {"wait": duration(wait), "lease": duration(lease)}
        while True:
            try:
                got = self._nodes.send("POST", path_of("sinks", sink, "next"), "safe", query=query, wait=wait).json()
            except Unavailable as error:
                if not follow or self._nodes.http.is_closed:
                    raise
                log.warning("the sink %s is out of reach: %s", sink, error)
                continue
            if got["batch"]:
                yield got["events"]
                try:
                    self.request("POST", path_of("sinks", sink, "done"), {"batch": got["batch"]}, repeat=True)
                except Error as error:
                    log.info("a batch of %s will come again: %s", sink, error)
            elif not follow:
                return

    def _find(self, path: str, absent: str, query: Query | None = None) -> httpx.Response | None:
        try:
            return self.request("GET", path, query=query)
        except Refused as refused:
            if refused.code == absent:
                return None
            raise

    def close(self) -> None:
        self._nodes.http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def write_headers(if_match: str | None = None) -> dict[str, str]:
    return {"Idempotency-Key": str(uuid.uuid4())} | ({} if if_match is None else {"If-Match": if_match})


def duration(seconds: float | None) -> str | None:
    return None if seconds is None else f"{round(seconds * 1000)}ms"


def instant(at: datetime | None) -> str | None:
    if at and not at.tzinfo:
        raise ValueError("a time needs its zone, as in datetime.now(UTC)")
    return at.isoformat(timespec="milliseconds") if at else None
