"""Chooses the node for each request, and decides whether a failed request is sent again."""

import random
import re
import ssl
import threading
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal
from urllib.parse import urlencode

import httpx

from .errors import Refused, Unavailable, UnknownOutcome, refusal

Retry = Literal["safe", "repeat", "once"]
"""`safe` is a read, or a request such as a heartbeat that does no harm if it takes effect unnoticed. `repeat` is a write
that takes effect once however often it is sent. `once` is any other write."""

Query = Mapping[str, str | bytes | float | list[str] | None]

RANK_EVERY_S = 30.0
PROBE_S = 1.0
# A node remembers an Idempotency-Key for at least 30 s. A later repeat could be a second write.
REPEAT_WITHIN_S = 20.0
# These statuses promise that the request had no effect, and that another try may work.
NOT_NOW = (408, 429, 503, 507)
NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)


def is_loopback(url: str) -> bool:
    return httpx.URL(url).host in ("127.0.0.1", "localhost", "::1")


def trusting(ca: str) -> ssl.SSLContext:
    return ssl.create_default_context(cadata=Path(ca).read_text(encoding="utf-8-sig"))


def may_follow(url: str, named_by: str) -> bool:
    """The token goes to each node, so it may not leave this machine unencrypted."""
    return is_loopback(named_by) if is_loopback(url) else url.startswith("https://")


class Nodes:
    def __init__(self, urls: list[str], token: str, ca: str | None, timeout: float, discover: bool) -> None:
        self.seeds = [url.strip().rstrip("/") for url in urls]
        if not self.seeds or not all(url.startswith(("http://", "https://")) for url in self.seeds):
            raise ValueError(f"give the URL of a node, such as https://n1.example:7480, not {urls!r}")
        if not re.fullmatch(r"[!-~]+", token):
            raise ValueError("a token is one line of ASCII without spaces")
        self.timeout, self.discover = timeout, discover
        self.http = httpx.Client(
            headers={"Authorization": f"Bearer {token}"},
            verify=trusting(ca) if ca else True,
            limits=httpx.Limits(max_connections=None),
            # HTTP_PROXY must not carry the token for a local node to another machine.
            mounts={f"all://{host}": None for host in ("127.0.0.1", "localhost", "[::1]")},
        )
        self.order = list(self.seeds)
        """The best node first. Threads replace the list, and never change it."""
        self.lock = threading.Lock()
        self.rank_at = 0.0

    def best(self) -> str:
        with self.lock:
            if self.http.is_closed:
                raise Unavailable("the client is closed")
            if time.monotonic() >= self.rank_at:
                self.rank_at = time.monotonic() + RANK_EVERY_S
                threading.Thread(target=self.rank, daemon=True).start()
            return self.order[0]

    def demote(self, url: str, others: Iterable[str] = ()) -> None:
        named = [other for other in others if self.discover and other and may_follow(other, url)]
        with self.lock:
            self.order = [one for one in dict.fromkeys(named + self.order) if one != url] + [url]

    def probe(self, url: str) -> tuple[float, list[str]] | None:
        """How fast a node answers, and which nodes it names. The first request pays for the connection."""
        try:
            answers = [self.http.get(f"{url}/v1/nodes", timeout=PROBE_S).raise_for_status() for _ in range(2)]
            named = [node["url"] for node in answers[1].json()["nodes"]]
        except (httpx.HTTPError, ValueError, KeyError, RuntimeError):  # the last one: the client is closed
            return None
        is_draining = "Ringfort-Nodes" in answers[1].headers
        seconds = PROBE_S if is_draining else min(answer.elapsed.total_seconds() for answer in answers)
        return seconds, [other for other in named if self.discover and may_follow(other, url)]

    def rank(self) -> None:
        """Puts the fastest nodes first. Among about equal ones the cluster's order counts, which spreads the load."""
        known = self.order
        try:
            with ThreadPoolExecutor(8) as pool:
                found = dict(zip(known, pool.map(self.probe, known), strict=True))
                named = list(dict.fromkeys(url for probe in found.values() if probe for url in probe[1]))
                new = [url for url in named if url not in found]
                found |= zip(new, pool.map(self.probe, new), strict=True)
        except RuntimeError:  # Python is shutting down
            return
        seconds = {url: probe[0] for url, probe in found.items() if probe}
        if seconds:
            equal = min(seconds.values()) * 1.5 + 0.005
            urls = dict.fromkeys(named + self.seeds + list(seconds))
            with self.lock:
                self.order = sorted(urls, key=lambda url: max(seconds.get(url, 9 * PROBE_S), equal))

    def send(
        self,
        method: str,
        path: str,
        retry: Retry,
        *,
        query: Query | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        wait: float = 0,
        each: float = 5,
    ) -> httpx.Response:
        """Tries node after node for `timeout` seconds, each for `each`. A long poll gets `wait` on top of both."""
        target, headers = path + query_string(query), httpx.Headers(headers)
        deadline, is_in_doubt, tries = time.monotonic() + self.timeout + wait, False, 0
        while True:
            url, began = self.best(), time.monotonic()
            limit = max(0.6, min(each, deadline - began - wait))  # a node works on for 0.5 s after a client hangs up
            failure: Exception
            try:
                timeout = httpx.Timeout(limit + wait, connect=min(limit, 2))
                response = self.http.request(method, url + target, headers=headers, content=body, timeout=timeout)
            except httpx.TransportError as error:
                failure, may_apply = error, not isinstance(error, NOT_SENT)
            else:
                if "Ringfort-Nodes" in response.headers:
                    self.demote(url, response.headers.get_list("Ringfort-Nodes", split_commas=True))
                # Only the routing table redirects. Any other redirect is a proxy's, and has stored nothing.
                if response.status_code < 400 and (path.startswith("/d/") or not response.has_redirect_location):
                    return response
                failure = refused = refusal(response)
                if refused.code == "too_many_idempotency_keys" and not is_in_doubt:
                    # A key that is written this often remembers no further write.
                    del headers["Idempotency-Key"]
                    retry = "once"
                    continue
                if refused.status < 500 and refused.status not in NOT_NOW:
                    if is_in_doubt:
                        raise UnknownOutcome(f"{method} {path}: a repeat was refused with {refused}") from refused
                    raise refused
                may_apply = could_apply(refused)
            self.demote(url)
            if may_apply and retry != "safe" and not is_in_doubt:
                is_in_doubt, deadline = True, began if retry == "once" else min(deadline, began + REPEAT_WITHIN_S)
            tries += 1
            pause = random.uniform(0.5, 1) * min(0.05 * tries, 1) if tries >= len(self.order) else 0
            time.sleep(max(0, min(pause, deadline - time.monotonic())))
            # After the pause, because the process may have stood still for long.
            if time.monotonic() >= deadline or self.http.is_closed:
                kind = UnknownOutcome if is_in_doubt else Unavailable
                raise kind(f"{method} {path}: the last try, at {url}, ended with: {failure}") from failure


def could_apply(refused: Refused) -> bool:
    outcome = refused.problem.get("outcome")
    # A proxy's 503 has no code, and promises nothing.
    return outcome == "unknown" or (outcome is None and not (refused.code and refused.status in NOT_NOW))


def query_string(query: Query | None) -> str:
    given = {name: value for name, value in (query or {}).items() if value is not None}
    return f"?{text}" if (text := urlencode(given, doseq=True)) else ""
