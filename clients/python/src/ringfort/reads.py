"""Reads one key or the pages of a list, and leaves out what has expired on the way to the caller."""

import math
import time
from collections.abc import Iterator

import httpx

from .answers import ServerClock, sent_at
from .errors import Refused, Unavailable
from .nodes import Nodes, document_of
from .urls import Key, Query, path_of
from .values import Entry, key_in, value_in, value_of

PAGE_KEYS = 1000
# A row without `expires` may still have a TTL, so the rest of an older page is read again.
PAGE_GOOD_S = 1.0


def look_up(nodes: Nodes, path: str, absent: str, query: Query | None = None) -> httpx.Response | None:
    try:
        return tagged(nodes.send("GET", path, "safe", query=query))
    except Refused as refused:
        if refused.code == absent:
            return None
        raise


def tagged(response: httpx.Response) -> httpx.Response:
    """Each value has an ETag. An answer without one is not a node's, but perhaps a proxy's sign-in page."""
    if "ETag" not in response.headers:
        raise Unavailable(f"the answer from {response.url} has no ETag: {response.text[:200]!r}")
    return response


def get(nodes: Nodes, bucket: str, key: Key) -> Entry | None:
    # If the value has expired on its way here, the key may have a newer one.
    for _ in range(2):
        if (response := look_up(nodes, path_of("kv", bucket, key), "no_such_key")) is None:
            break
        if (entry := entry_of(key, response)).expires > time.monotonic():
            return entry
    return None


def entry_of(key: Key, response: httpx.Response) -> Entry:
    headers, is_several = response.headers, response.status_code == 300
    values = tuple(map(value_in, document_of(response, "safe")["siblings"])) if is_several else (value_of(response),)
    expires = sent_at(response) + float(headers.get("Ringfort-Expires-In-Ms", math.inf)) / 1000
    unavailable = tuple(headers.get_list("Ringfort-Unavailable-Fields", split_commas=True))
    return Entry(key, headers["ETag"], values, expires, unavailable)


def entries(nodes: Nodes, bucket: str, query: Query) -> Iterator[Entry]:
    path, limit, usual_s = path_of("kv", bucket), PAGE_KEYS, 0.0
    after: Key | None = None
    given: set[Key] = set()  # those that lie behind `after`
    while True:
        more: Query = {"values": True, "after": after, "limit": min(len(given) + limit, PAGE_KEYS)}
        response = nodes.send("GET", path, "safe", query={**query, **more})
        page, clock = document_of(response, "safe"), ServerClock(response, sent_at(response))
        # A slow line takes long for every page. If only this one took long, the process may have stood still.
        took_s, count = time.monotonic() - sent_at(response), 0
        good_until, usual_s = sent_at(response) + min(took_s, 2 * usual_s) + PAGE_GOOD_S, took_s
        for row in page["keys"]:
            if (key := key_in(row)) in given:
                continue
            values = tuple(map(value_in, row.get("siblings") or [row]))
            entry = Entry(key, row["etag"], values, clock.local(row.get("expires")))
            if time.monotonic() > good_until:
                limit = count or limit  # as many as the caller takes in that time
                break
            # Near its end, only a node knows whether the value still lives.
            if entry.expires > time.monotonic():
                yield entry
            elif (now := get(nodes, bucket, key)) and (now.etag == entry.etag or "index" not in query):
                yield now
            count += 1
            if "index" in query:
                given.add(key)  # an index has a cursor only for the end of a page
            else:
                after = key
        else:
            if not (after := key_in(page, "next")):
                return
            given.difference_update(map(key_in, page["keys"]))
            limit = min(2 * limit, PAGE_KEYS)


def keys(nodes: Nodes, bucket: str, prefix: Key) -> Iterator[Key]:
    after: Key | None = None
    while True:
        page = nodes.ask("GET", path_of("kv", bucket), "safe", query={"prefix": prefix, "after": after})
        yield from map(key_in, page["keys"])
        if not (after := key_in(page, "next")):
            return
