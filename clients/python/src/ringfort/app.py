"""Calls the cluster's app."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import httpx

from .answers import is_from_app
from .errors import Unavailable, UnknownOutcome
from .nodes import Nodes, Retry
from .values import encode, value_of

# A call may wait for 5 s, and then run for 10 s.
TRY_S = 17.0


@dataclass(frozen=True)
class AppResponse:
    status: int
    headers: Mapping[str, str]
    """Their names ignore case."""
    value: Any
    """Parsed JSON, text or bytes, by the content type. None for an empty body."""


def call(nodes: Nodes, method: str, path: str, value: Any, headers: Mapping[str, str] | None) -> AppResponse:
    # The second test sees where `..` leads.
    if not path.startswith("/app/") or not httpx.URL(f"http://node{path}").path.startswith("/app/"):
        raise ValueError(f"give a path below /app/, not {path!r}")
    body, own = (None, {}) if value is None else encode(value)
    merged = httpx.Headers(own)
    merged.update(headers)
    retry: Retry = "safe" if method.upper() in ("GET", "HEAD") else "once"
    response = nodes.send(method, path, retry, headers=merged, body=body, each=TRY_S, is_for_app=True)
    if not is_from_app(response):
        kind = Unavailable if retry == "safe" else UnknownOutcome
        raise kind(f"the answer from {response.url} is not the app's: {response.text[:200]!r}")
    return AppResponse(response.status_code, response.headers, value_of(response) if response.content else None)
