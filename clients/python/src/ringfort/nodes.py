"""Chooses the node for each request, and decides whether a failed request is sent again."""

import random
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import httpx

from .answers import is_from_app, object_in, read, retry_after
from .errors import Error, Refused, TokenError, Unavailable, UnknownOutcome, refusal
from .process import PerProcess
from .tokens import TokenSource, authorization
from .upload import Upload
from .urls import Query, query_string

Retry = Literal["safe", "repeat", "once"]
"""`safe` is a read, or a request such as a heartbeat that does no harm if it takes effect unnoticed. `repeat` is a write
that takes effect once however often it is sent. `once` is any other write."""

RANK_EVERY_S = 30.0
PROBE_S = 1.0
# A node remembers an Idempotency-Key for at least 30 s. A later repeat could be a second write.
REPEAT_WITHIN_S = 20.0
# A node refuses a bad token at once. A long poll that lasted this long had been accepted.
ACCEPTED_AFTER_S = 1.0
# These statuses promise that the request had no effect, and that another try may work.
NOT_NOW = (408, 429, 503, 507)
# Whatever their status, each node would refuse these alike.
FINAL = ("method_failed", "group_full")
NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)


def is_loopback(url: str) -> bool:
    return httpx.URL(url).host in ("127.0.0.1", "localhost", "::1")


def may_follow(url: str, named_by: str) -> bool:
    """The token goes to each node, so it may not leave this machine unencrypted."""
    return is_loopback(named_by) if is_loopback(url) else url.startswith("https://")


class Probe(NamedTuple):
    """How fast a node answers, and which nodes of its own site and of the standby site it names."""

    seconds: float
    named: list[str]
    standby: list[str]


class Local:
    """What a process cannot share with a forked child."""

    def __init__(self, ca: str | None) -> None:
        self.trust = httpx.create_ssl_context() if ca is None else ssl.create_default_context(cadata=ca)
        self.http = self.connect()
        self.lock = threading.Lock()

    def connect(self) -> httpx.Client:
        return httpx.Client(
            verify=self.trust,
            limits=httpx.Limits(max_connections=None),
            # HTTP_PROXY must not carry the token for a local node to another machine.
            mounts={f"all://{host}": None for host in ("127.0.0.1", "localhost", "[::1]")},
        )


class Nodes:
    def __init__(
        self, urls: list[str], token: str | Callable[[], str], ca: str | None, timeout: float, discover: bool
    ) -> None:
        self.seeds = [url.strip().rstrip("/") for url in urls]
        if not self.seeds or not all(url.startswith(("http://", "https://")) for url in self.seeds):
            raise ValueError(f"give the URL of a node, such as https://n1.example:7480, not {urls!r}")
        self.tokens = TokenSource(token)
        self.timeout, self.discover, self.is_closed = timeout, discover, False
        certificates = Path(ca).read_text(encoding="utf-8-sig") if ca else None
        self.local = PerProcess(lambda: Local(certificates))
        self.local.get()  # a wrong certificate fails here, and not in the first request
        self.order = list(self.seeds)
        """The best node first. Threads replace the list, and never change it."""
        self.standby: list[str] = []
        """The nodes of the standby site. They refuse requests until it takes over."""
        self.rank_at = 0.0

    @property
    def http(self) -> httpx.Client:
        return self.local.get().http

    @property
    def lock(self) -> threading.Lock:
        return self.local.get().lock

    def connect(self) -> httpx.Client:
        """Connections that the caller shares with nobody, and has to close."""
        return self.local.get().connect()

    def close(self) -> None:
        self.is_closed = True
        self.http.close()

    def ranked(self) -> list[str]:
        with self.lock:
            if time.monotonic() >= self.rank_at:
                self.rank_at = time.monotonic() + RANK_EVERY_S
                threading.Thread(target=self.rank, daemon=True).start()
            return self.order

    def pause_after(self, error: Error) -> None:
        """For a loop that sends its request anew."""
        self.pause(error.retry_after)

    def pause(self, seconds: float, is_over: Callable[[], bool] = lambda: False) -> None:
        until = time.monotonic() + max(seconds, 0.1)
        while not self.is_closed and not is_over() and time.monotonic() < until:
            time.sleep(0.05)

    def demote(self, url: str, others: Iterable[str] = ()) -> None:
        named = [other for other in others if self.discover and other and may_follow(other, url)]
        with self.lock:
            self.order = [one for one in dict.fromkeys(named + self.order) if one != url] + [url]

    def probe(self, token: str, url: str) -> Probe | None:
        """The first request pays for the connection."""
        try:
            target, headers = f"{url}/v1/nodes", authorization(token)
            answers = [self.http.get(target, headers=headers, timeout=PROBE_S).raise_for_status() for _ in range(2)]
            named = [node["url"] for node in answers[1].json()["nodes"]]
            standby = answers[1].json().get("standby", [])
        except (httpx.HTTPError, ValueError, KeyError, RuntimeError):  # the last one: the client is closed
            return None
        is_draining = "Ringfort-Nodes" in answers[1].headers
        seconds = PROBE_S if is_draining else min(answer.elapsed.total_seconds() for answer in answers)

        def usable(others: list[str]) -> list[str]:
            return [other for other in others if self.discover and may_follow(other, url)]

        return Probe(seconds, usable(named), usable(standby))

    def rank(self) -> None:
        """Puts the fastest nodes first. Among about equal ones the cluster's order counts, which spreads the load."""
        try:
            measure = partial(self.probe, self.tokens.current(self.timeout))
        except TokenError:  # requests call the same function, and report its failures
            return

        known = [url for url in self.order if url not in self.standby]
        try:
            with ThreadPoolExecutor(8) as pool:
                found = dict(zip(known, pool.map(measure, known), strict=True))
                if not any(found.values()):
                    found |= zip(standby := self.standby, pool.map(measure, standby), strict=True)
                named = list(dict.fromkeys(url for probe in found.values() if probe for url in probe.named))
                new = [url for url in named if url not in found]
                found |= zip(new, pool.map(measure, new), strict=True)
        except RuntimeError:  # Python is shutting down
            return
        seconds = {url: probe.seconds for url, probe in found.items() if probe}
        if seconds:
            equal = min(seconds.values()) * 1.5 + 0.005
            standby = list(dict.fromkeys(url for probe in found.values() if probe for url in probe.standby))
            urls = dict.fromkeys(named + self.seeds + list(seconds) + standby)
            with self.lock:
                self.standby = standby
                self.order = sorted(urls, key=lambda url: max(seconds.get(url, 9 * PROBE_S), equal))

    def send(
        self,
        method: str,
        path: str,
        retry: Retry,
        *,
        query: Query | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | Upload | None = None,
        first_body: bytes | None = None,
        wait: float = 0,
        each: float = 5,
        within: float | None = None,
        is_over: Callable[[], bool] = lambda: False,
        reader: Callable[[httpx.Response, float], httpx.Response] = read,
        is_for_app: bool = False,
        takes_any_status: bool = False,
    ) -> httpx.Response:
        """Tries node after node for `within` or `timeout` seconds, each for `each`. A long poll adds `wait` to both.
        An upload takes as long as it needs, and `each` limits its silences. `first_body` replaces `body` in the
        first try only. With `takes_any_status`, each response of the app is an answer."""
        target, headers, tries = path + query_string(query), httpx.Headers(headers), Tries(self)
        deadline, is_in_doubt, failures = time.monotonic() + (within or self.timeout) + wait, False, 0
        if self.is_closed:
            raise Unavailable("the client is closed")

        # All tries share the token, so a failing function cannot interrupt the repeats of a write in doubt.
        token, is_renewed = self.tokens.current(within or self.timeout), False

        url, upload = self.ranked()[0], body if isinstance(body, Upload) else None
        while True:
            began = time.monotonic()
            limit = max(0.6, min(each, deadline - began - wait))  # a node works on for 0.5 s after a client hangs up
            content, first_body = first_body or body, None
            failure: Exception
            try:
                timeout = httpx.Timeout(each if upload else limit + wait, connect=min(limit, 2))
                request = self.http.build_request(
                    method, url + target, headers=headers, content=content, timeout=timeout
                )
                request.headers.setdefault("Authorization", f"Bearer {token}")
                response = reader(self.http.send(request, stream=True), began)
            except httpx.TransportError as error:
                failure, may_apply = error, not isinstance(error, NOT_SENT)
            except RuntimeError as error:
                if not self.is_closed:
                    raise
                failure, may_apply = error, False  # httpx sends nothing after another thread has closed it
            else:
                if "Ringfort-Nodes" in response.headers:
                    self.demote(url, response.headers.get_list("Ringfort-Nodes", split_commas=True))
                if takes_any_status and is_from_app(response):
                    return response
                # Only the routing table redirects. Any other redirect is a proxy's, and has stored nothing.
                if response.status_code < 400 and (path.startswith("/d/") or not response.has_redirect_location):
                    response.extensions["ringfort_node"] = url
                    return response
                failure = refused = refusal(response)
                if refused.code == "too_many_idempotency_keys" and not is_in_doubt:
                    # A key that is written this often remembers no further write.
                    del headers["Idempotency-Key"]
                    retry = "once"
                    continue

                # A function may return a new token each time, so only a long poll that outlasts its token again is
                # renewed twice.
                elapsed = time.monotonic() - began
                may_renew = not is_renewed or (wait > 0 and elapsed >= ACCEPTED_AFTER_S)
                if may_renew and may_have_expired(refused, retry) and not (upload and upload.is_spent):
                    if (wait or upload) and not is_renewed:  # such a try may have used up the timeout
                        deadline += elapsed

                    try:
                        renewed = self.tokens.current(self.timeout if wait else deadline - time.monotonic())
                    except TokenError as error:
                        if is_in_doubt:
                            raise UnknownOutcome(f"{method} {path}: a repeat was refused with {refused}") from error
                        raise

                    if renewed != token:
                        if time.monotonic() >= deadline or is_over():
                            kind = UnknownOutcome if is_in_doubt else Unavailable
                            raise kind(f"{method} {path}: no time was left to use the renewed token")
                        token, is_renewed = renewed, True
                        continue

                if (refused.status < 500 and refused.status not in NOT_NOW) or refused.code in FINAL:
                    if is_in_doubt:
                        raise UnknownOutcome(f"{method} {path}: a repeat was refused with {refused}") from refused
                    # A download relies on the 412 of its GET, even if the handler has written.
                    if method != "GET" and refused.status < 500 and refused.problem.get("outcome") == "unknown":
                        raise UnknownOutcome(f"{method} {path}: {refused}") from refused
                    raise refused
                if is_for_app and retry == "safe" and refused.status == 500:
                    raise refused  # each repeat would count towards a rollback of the app
                may_apply = could_apply(refused)
                tries.heed(url, response)
            self.demote(url)
            if upload:
                is_in_doubt |= may_apply and upload.was_sent_whole
                if upload.is_spent:
                    deadline = began
                elif failures < len(self.order):  # or one long try would leave no time for the next node
                    deadline += time.monotonic() - began
            elif may_apply and retry != "safe" and not is_in_doubt:
                is_in_doubt, deadline = True, began if retry == "once" else min(deadline, began + REPEAT_WITHIN_S)
            failures += 1
            pause = random.uniform(0.5, 1) * min(0.05 * failures, 1) if failures >= len(self.order) else 0
            time.sleep(max(0, min(pause, deadline - time.monotonic())))
            if (next_url := tries.next(deadline, is_over)) is None:
                kind = UnknownOutcome if is_in_doubt else Unavailable
                raise tries.give_up(kind, f"{method} {path}: the last try, at {url}, ended with", failure)
            url = next_url

    def ask(self, method: str, path: str, retry: Retry, **options: Any) -> dict[str, Any]:
        """As `send`, for a route that answers with a JSON object or with 204."""
        return document_of(self.send(method, path, retry, **options), retry)


class Tries:
    """The nodes that have asked one request to wait. Other requests go on, because the reason may be one key or token."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.not_before: dict[str, float] = {}

    def heed(self, url: str, response: httpx.Response) -> None:
        self.not_before[url] = time.monotonic() + retry_after(response)

    def next(self, deadline: float, is_over: Callable[[], bool]) -> str | None:
        """Waits for the best node that may be asked. None if the time is over first."""
        # The deadline comes after each pause, because the process may have stood still for long.
        while (now := time.monotonic()) < deadline and not self.nodes.is_closed and not is_over():
            for url in self.nodes.ranked():
                if self.not_before.get(url, now) <= now:
                    return url
            time.sleep(0.05)
        return None

    def give_up(self, kind: type[Error], what: str, failure: Exception | str) -> Error:
        now = time.monotonic()
        error = kind(f"{what}: {failure}" + ("; the client is closed" if self.nodes.is_closed else ""))
        error.retry_after = max(0, min(self.not_before.get(url, now) for url in self.nodes.order) - now)
        error.__cause__ = failure if isinstance(failure, Exception) else None
        return error


def document_of(response: httpx.Response, retry: Retry) -> dict[str, Any]:
    """An answer that is not a node's, such as a proxy's sign-in page, is no success."""
    if (found := {} if response.status_code == 204 else object_in(response.content)) is None:
        kind = Unavailable if retry == "safe" else UnknownOutcome
        raise kind(f"the answer from {response.url} is no JSON object: {response.text[:200]!r}")
    return found


def may_have_expired(refused: Refused, retry: Retry) -> bool:
    """An expired token gets 401, or 403 during a long poll or an upload. Only a node's own 401 proves that a write has
    not begun."""
    return refused.code == "unauthorized" if retry == "once" else refused.status in (401, 403)


def could_apply(refused: Refused) -> bool:
    outcome = refused.problem.get("outcome")
    # A proxy's 503 has no code, and promises nothing.
    return outcome == "unknown" or (outcome is None and not (refused.code and refused.status in NOT_NOW))
