"""Calls the cluster's app and its objects."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import httpx

from .answers import is_from_app, object_in, read
from .errors import Unavailable, UnknownOutcome
from .nodes import Nodes, Retry
from .values import encode, encode_json, value_of

# A call may wait for 5 s, and then run for 10 s.
TRY_S = 17.0


@dataclass(frozen=True)
class AppResponse:
    status: int
    headers: Mapping[str, str]
    """Their names ignore case."""
    value: Any
    """Parsed JSON, text or bytes, by the content type. None for an empty body."""


def checked_path(path: str) -> str:
    # The second test sees where `..` leads.
    if not path.startswith("/app/") or not httpx.URL(f"http://node{path}").path.startswith("/app/"):
        raise ValueError(f"give a path below /app/, not {path!r}")
    return path


def call(nodes: Nodes, method: str, path: str, value: Any, headers: Mapping[str, str] | None) -> AppResponse:
    body, own = (None, {}) if value is None else encode(value)
    merged = httpx.Headers(own)
    merged.update(headers)
    retry: Retry = "safe" if method.upper() in ("GET", "HEAD") else "once"
    response = nodes.send(
        method, checked_path(path), retry, headers=merged, body=body, each=TRY_S, is_for_app=True, takes_any_status=True
    )
    if not is_from_app(response):
        kind = Unavailable if retry == "safe" else UnknownOutcome
        raise kind(f"the answer from {response.url} is not the app's: {response.text[:200]!r}")
    return AppResponse(response.status_code, response.headers, value_of(response) if response.content else None)


def call_object(nodes: Nodes, fields: dict[str, Any]) -> Any:
    body, headers = encode_json(fields)
    json.loads(body, parse_int=check_exact)
    retry: Retry = "once" if fields["once"] is None else "repeat"
    return nodes.ask("POST", "/v1/app/call", retry, headers=headers, body=body, each=TRY_S, reader=read_result)[
        "result"
    ]


def check_exact(digits: str) -> None:
    if abs(int(digits)) > 2**53:
        raise ValueError(f"the app's JavaScript could round {digits}; convert it to text")


def read_result(streamed: httpx.Response, sent: float) -> httpx.Response:
    """A success without a result, such as a proxy's page, counts as a lost answer."""
    response = read(streamed, sent)
    if (
        not response.is_error
        and not response.has_redirect_location
        and "result" not in (object_in(response.content) or {})
    ):
        raise httpx.RemoteProtocolError(f"the answer has no result: {response.text[:200]!r}")
    return response
