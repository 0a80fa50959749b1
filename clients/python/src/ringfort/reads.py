"""Reads one key or the pages of a list, and leaves out what has expired on the way to the caller."""

import math
import time
from collections.abc import Iterator

import httpx

from .answers import sent_at
from .errors import Refused, Unavailable
from .nodes import Nodes, document_of
from .urls import Key, Query, path_of
from .values import Entry, key_in, value_in, value_of


def look_up(
    nodes: Nodes, path: str, absent: str, query: Query | None = None, headers: dict[str, str] | None = None
) -> httpx.Response | None:
    try:
        return tagged(nodes.send("GET", path, "safe", query=query, headers=headers))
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
    for entry in listed(nodes, bucket, query):
        # A newer value may no longer fit the query.
        if (now := living(nodes, bucket, entry)) and (now.etag == entry.etag or "index" not in query):
            yield now


def listed(nodes: Nodes, bucket: str, query: Query) -> Iterator[Entry]:
    """The rows of all pages. Some may have expired by the time the caller takes them."""
    after: Key | None = None
    while True:
        response = nodes.send("GET", path_of("kv", bucket), "safe", query={**query, "values": True, "after": after})
        page = document_of(response, "safe")
        for row in page["keys"]:
            values = tuple(map(value_in, row.get("siblings") or [row]))
            yield Entry(key_in(row), row["etag"], values, sent_at(response) + row.get("expires_in_ms", math.inf) / 1000)
        if not (after := key_in(page, "next")):
            return


def living(nodes: Nodes, bucket: str, entry: Entry) -> Entry | None:
    """The entry while it is certain to live. After that, what the key holds now."""
    return entry if entry.expires > time.monotonic() else get(nodes, bucket, entry.key)
