"""The calls that a program makes."""

import logging
import math
import os
import random
import time
import uuid
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from types import EllipsisType
from typing import Any, Self

import httpx

from . import app, download, files, reads
from .answers import strong
from .app import AppResponse
from .cache import Cache
from .errors import ConditionFailed, Error, Refused, TokenError, Unavailable, UnknownOutcome
from .files import FileInfo, Source
from .nodes import Nodes, Retry
from .presence import Presence, Present, present_ids
from .process import this_process
from .program import Program
from .queues import Queue
from .topics import message_ids, messages
from .urls import Key, Query, Term, as_bytes, duration, instant, path_of, spelled
from .values import Entry, encode, value_of
from .watch import Event, events_of, follow

log = logging.getLogger("ringfort")


@dataclass(frozen=True)
class Document:
    version: int
    value: Any
    since: datetime
    is_final: bool
    """For a read with `at`: this answer never changes."""


class Client:
    """A connection to a cluster. Threads and forked children may share it. All times are in seconds.

    `url` names one node or several; the client finds the others unless `discover` is false. The defaults come from
    RINGFORT_URL, RINGFORT_TOKEN and RINGFORT_CA. `timeout` limits all tries of one request together.
    A function as `token` is called before each request, so it should cache its token and renew it before it expires.
    """

    def __init__(
        self,
        url: str | Iterable[str] | None = None,
        token: str | Callable[[], str] | None = None,
        *,
        ca: str | None = None,
        timeout: float = 20,
        discover: bool = True,
    ) -> None:
        url, token = url or os.environ.get("RINGFORT_URL"), token or os.environ.get("RINGFORT_TOKEN")
        if not url or not token:
            raise ValueError("give a URL and a token, or set RINGFORT_URL and RINGFORT_TOKEN")
        urls = url.split(",") if isinstance(url, str) else list(url)
        self._nodes = Nodes(urls, token, ca or os.environ.get("RINGFORT_CA"), timeout, discover)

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

    def call_app(
        self, method: str, path: str, value: Any = None, *, headers: Mapping[str, str] | None = None
    ) -> AppResponse:
        """Calls a path such as `/app/readings?day=1`, and returns the app's response, whatever its status. A call in
        doubt is sent again only if it is a GET or a HEAD."""
        return app.call(self._nodes, method, path, value, headers)

    def watch_app(self, path: str) -> Iterator[Event]:
        """As `watch` with values, for a path whose handler returns `ctx.live`. A `put` has no `values` if they are
        above 64 KiB, are siblings, or may have expired."""
        return events_of(self._nodes, app.checked_path(path), bucket=None, with_values=True)

    def read_app_file(self, path: str, *, if_match: str | None = None) -> Generator[bytes, None, None]:
        """As `read_file`, for a path whose handler returns `ctx.file`."""
        return download.pieces(self._nodes, app.checked_path(path), if_match)

    def download_app_file(self, path: str, to: str | os.PathLike[str]) -> FileInfo:
        """As `download_file`, for a path whose handler returns `ctx.file`. The result has that path as its `key`."""
        return download.save_from_app(self._nodes, app.checked_path(path), Path(to))

    def call_object(
        self, class_name: str, id: str, method: str, argument: Any = ..., *, once: str | None = None
    ) -> Any:
        """Calls a method of one of the app's objects, and returns its result. A call in doubt is sent again only if it
        has a `once` key."""
        fields = {"class": class_name, "id": id, "method": method, "once": once}
        return app.call_object(self._nodes, fields if argument is ... else fields | {"argument": argument})

    def _write(
        self, method: str, path: str, retry: Retry, value: Any, headers: dict[str, str], query: Query | None = None
    ) -> dict[str, Any]:
        body, kind = encode(value)
        return self._nodes.ask(method, path, retry, query=query, headers=headers | kind, body=body)

    def create_bucket(self, name: str, kind: str = "lww", **options: Any) -> None:
        """Creates a bucket, or changes its options, such as `ttl="7d"`."""
        self._write("PUT", path_of("buckets", name), "repeat", {"kind": kind, **options}, write_headers())

    def get(self, bucket: str, key: Key) -> Entry | None:
        return reads.get(self._nodes, bucket, key)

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
        headers = write_headers(if_match) | ({"If-None-Match": "*"} if if_absent else {})
        self._write("PUT", path_of("kv", bucket, key), "repeat", value, headers, {"ttl": duration(ttl)})

    def delete(self, bucket: str, key: Key, *, if_match: str | None = None) -> None:
        self._nodes.ask("DELETE", path_of("kv", bucket, key), "repeat", headers=write_headers(if_match))

    def patch(self, bucket: str, key: Key, operations: dict[str, Any], *, strong: bool = False) -> None:
        """Changes fields in a `map` bucket. Below format level 4 a repeated `add` could count twice in a merged field,
        so a patch in doubt is sent again only if you say that its fields are `strong`."""
        self._write("PATCH", path_of("kv", bucket, key), "repeat" if strong else "once", operations, write_headers())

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
        self,
        bucket: str,
        prefix: Key = "",
        *,
        start: Key | None = None,
        before: Key | None = None,
        reverse: bool = False,
    ) -> Iterator[Entry]:
        """The keys with a prefix in byte order, with their values. Pages are read as you iterate."""
        return self._pages(bucket, {"prefix": prefix, "from": start, "before": before}, reverse)

    def find(
        self,
        bucket: str,
        index: str,
        equals: Term | EllipsisType | None = ...,
        *,
        starts: str | None = None,
        start: Term | None = None,
        before: Term | None = None,
        prefix: Key = "",
        reverse: bool = False,
    ) -> Iterator[Entry]:
        """The keys whose indexed field equals a value, starts with a text, or lies in a range."""
        if equals is None and starts is None and start is None and before is None:
            raise ValueError("no index holds None; leave out `equals` to get all keys of the index")
        terms = {"equals": None if equals is ... else equals, "starts": starts, "from": start, "before": before}
        return self._pages(bucket, {"index": index, "prefix": prefix, **terms}, reverse)

    def _pages(self, bucket: str, terms: Mapping[str, object], reverse: bool) -> Iterator[Entry]:
        query = {name: spelled(term) for name, term in terms.items() if term is not None}
        return reads.entries(self._nodes, bucket, {**query, "reverse": True if reverse else None})

    def watch(self, bucket: str, prefix: Key = "", *, values: bool = False) -> Iterator[Event]:
        """Each changed key, for ever. It begins with `reset`, and moves to another node by itself. Only the first
        connection has the `timeout`. With `values`, a `put` whose value has expired meanwhile comes as a `delete`."""
        return follow(self._nodes, bucket, spelled("" if prefix is None else prefix), values)

    def publish(self, bucket: str, topic: str, value: Any, *, ttl: float | None = None) -> str:
        """Appends a message to a topic, which is a prefix in a bucket. Returns its key."""
        headers = {"Idempotency-Key": message_ids.get().next()}
        query: Query = {"prefix": as_bytes(topic), "ttl": duration(ttl)}
        return str(self._write("POST", path_of("kv", bucket), "repeat", value, headers, query)["key"])

    def subscribe(self, bucket: str, topic: str) -> Iterator[Entry]:
        """Each message of a topic once, unless it has expired: first those that are stored, then new ones, also those
        that came during an outage."""
        return messages(self._nodes, bucket, as_bytes(topic))

    def arrive(
        self,
        bucket: str,
        id: str,
        value: Any = None,
        *,
        ttl: float = 90,
        on_error: Callable[[Error], object] | None = None,
    ) -> Presence:
        """Arrives, and renews three times per `ttl` until `leave`. `on_error` hears of failed renewals in place of the
        log; the next one follows anyway."""
        return Presence(self._nodes, bucket, id, value, ttl, on_error)

    def present(self, bucket: str, prefix: str = "") -> Iterator[Present]:
        """The ids that are present, in byte order. `watch` tells of arrivals and departures."""
        return present_ids(self._nodes, bucket, as_bytes(prefix))

    def cache(self, bucket: str, prefix: Key = "", size: int = 10_000) -> Cache:
        """Keeps the `size` last used keys in memory, and drops each when it changes or expires."""
        return Cache(self._nodes, bucket, prefix, size)

    def cached(self, bucket: str, id: Key, compute: Callable[[], Any], of: Iterable[str] = ()) -> Any:
        """A result that the cluster keeps until one of the keys `of` (each `BUCKET/KEY`) changes. One caller computes a
        missing one, and the others wait. Read those keys inside `compute`."""
        if isinstance(of, str | bytes):
            raise TypeError('`of` is a list of sources, such as ["prices/EDDF"]')
        path, sources, process = path_of("cache", bucket, id), {"of": list(of)}, this_process()
        try:
            hit = self._nodes.send("GET", path, "safe", query={**sources, "wait": "35s"}, wait=35)
            return value_of(reads.tagged(hit))
        except Refused as miss:
            if miss.code != "cache_miss":
                raise
            ticket = miss.problem.get("ticket")
        if not ticket:  # this token may not write
            return compute()
        headers, is_stored = {"Ringfort-Ticket": ticket}, False
        try:
            result = compute()
            # If the cluster is away or a source has changed meanwhile, the next caller computes again.
            if this_process() == process:
                try:
                    self._write("PUT", path, "repeat", result, headers, sources)
                    is_stored = True
                except (Unavailable, UnknownOutcome, Refused, TokenError) as error:
                    if isinstance(error, Refused) and error.code != "sources_changed":
                        raise
            return result
        finally:
            if not is_stored and this_process() == process:
                # Briefly, because the ticket also ends by itself.
                with suppress(Error):
                    within = min(self._nodes.timeout, 5)
                    self._nodes.send("DELETE", path, "safe", query=sources, headers=headers, within=within)

    def document(self, name: str, at: datetime | None = None) -> Document | None:
        """The version that holds now, or at that time."""
        response = reads.look_up(self._nodes, path_of("documents", name), "no_version", {"at": instant(at)})
        if not response:
            return None
        headers = response.headers
        since, is_final = datetime.fromisoformat(headers["Ringfort-From"]), headers.get("Ringfort-Final") == "true"
        return Document(int(headers["ETag"].strip('"')), value_of(response), since, is_final)

    def put_document(self, name: str, value: Any, since: datetime | None = None, if_match: int | None = None) -> int:
        """Adds a version that holds from now or from `since`, and returns its number."""
        headers = {} if if_match is None else write_headers(f'"{if_match}"')
        path, query = path_of("documents", name), {"from": instant(since)}
        # Without a condition, a late repeat could replace a version that somebody else has added meanwhile.
        retry: Retry = "repeat" if headers else "once"
        return int(self._write("PUT", path, retry, value, headers, query)["version"])

    def put_file(
        self,
        bucket: str,
        key: Key,
        source: Source,
        *,
        content_type: str = "application/octet-stream",
        sha256: str | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
    ) -> FileInfo:
        """Uploads bytes, the file at a `Path`, or a binary file from its position on, to a `file` bucket. After a
        break it begins again at another node, unless the source cannot seek."""
        headers = {"Content-Type": content_type} | files.condition(if_match)
        headers |= {"If-None-Match": "*"} if if_absent else {}
        return files.put(self._nodes, path_of("files", bucket, key), source, headers, sha256)

    def read_file(self, bucket: str, key: Key, *, if_match: str | None = None) -> Generator[bytes, None, None]:
        """The pieces of one version; they are complete if the loop ends without an error. After a break it goes on at
        another node, or raises `ConditionFailed` if the file was replaced meanwhile."""
        return download.pieces(self._nodes, path_of("files", bucket, key), if_match)

    def download_file(self, bucket: str, key: Key, path: str | os.PathLike[str]) -> FileInfo:
        """Writes to `PATH.part`, and renames that when its SHA-256 is right. It resumes a part that was left."""
        return download.save(self._nodes, bucket, key, Path(path))

    def file_info(self, bucket: str, key: Key) -> FileInfo | None:
        return files.info(self._nodes, bucket, key)

    def wait_for_file(self, bucket: str, key: Key, known: str | None, *, timeout: float = math.inf) -> FileInfo | None:
        """Waits, also through outages, until the file has another ETag than `known`. None stands for no file, in both
        places. After `timeout` it returns the unchanged state."""
        return files.changed(self._nodes, bucket, key, known, timeout)

    def list_files(self, bucket: str, prefix: Key = "") -> Iterator[FileInfo]:
        """The files with a prefix in byte order. Pages are read as you iterate."""
        return files.listed(self._nodes, bucket, as_bytes(prefix))

    def delete_file(self, bucket: str, key: Key, *, if_match: str | None = None) -> None:
        self._nodes.ask("DELETE", path_of("files", bucket, key), "repeat", headers=files.condition(if_match))

    def queue(self, name: str) -> Queue:
        """The jobs of a bucket of kind `queue`. This call sends no request."""
        return Queue(self._nodes, name)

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
                got = self._nodes.ask("POST", path_of("sinks", sink, "next"), "safe", query=query, wait=wait)
            except Unavailable as error:
                if not follow or self._nodes.is_closed:
                    raise
                log.warning("the sink %s is out of reach: %s", sink, error)
                self._nodes.pause_after(error)
                continue
            if got["batch"]:
                process = this_process()
                yield got["events"]
                if this_process() != process:
                    continue  # only the parent knows whether it has finished its batch
                try:
                    self._write(
                        "POST", path_of("sinks", sink, "done"), "repeat", {"batch": got["batch"]}, write_headers()
                    )
                except Error as error:
                    log.info("a batch of %s will come again: %s", sink, error)
            elif not follow:
                return

    def close(self) -> None:
        self._nodes.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def write_headers(if_match: str | None = None) -> dict[str, str]:
    return {"Idempotency-Key": str(uuid.uuid4())} | ({} if if_match is None else {"If-Match": strong(if_match)})
