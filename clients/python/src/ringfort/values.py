"""Keys and values, as Python has them and as HTTP carries them."""

import base64
import json
import math
import time
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import httpx

from .errors import Siblings

Key = str | bytes


@dataclass(frozen=True)
class Entry:
    """A key with its value. `key` is bytes only if it is not UTF-8."""

    key: Key
    etag: str
    values: tuple[Any, ...]
    expires: float = math.inf
    """When its TTL ends, by `time.monotonic()`. Only `get` knows it."""

    @property
    def value(self) -> Any:
        """Parsed JSON, text or bytes, by the content type."""
        if len(self.values) != 1:
            raise Siblings(f"{self.key!r} has {len(self.values)} concurrent values")
        return self.values[0]


def path_of(*segments: Key) -> str:
    # URL parsers drop the segments `.` and `..`.
    quoted = (quote(segment, safe="") for segment in segments)
    return "/v1/" + "/".join(one if one.strip(".") else one.replace(".", "%2E") for one in quoted)


def encode(value: Any) -> tuple[bytes, dict[str, str]]:
    if isinstance(value, bytes):
        return value, {"Content-Type": "application/octet-stream"}
    if isinstance(value, str):
        return value.encode(), {"Content-Type": "text/plain; charset=utf-8"}
    return json.dumps(value, allow_nan=False, separators=(",", ":")).encode(), {"Content-Type": "application/json"}


def decode(body: bytes, content_type: str) -> Any:
    kind = content_type.partition(";")[0].strip().lower()
    try:
        # `curl -d` sends JSON as a form. Lists and events go by the same rule.
        if not kind or "json" in kind or kind.endswith("urlencoded"):
            return json.loads(body)
        return body.decode() if kind.startswith("text/") else body
    except (ValueError, RecursionError):
        return body


def value_of(response: httpx.Response) -> Any:
    # A node serves types that a browser would execute under a harmless one.
    headers = response.headers
    return decode(response.content, headers.get("Ringfort-Content-Type") or headers.get("Content-Type", ""))


def key_in(row: dict[str, Any], field: str = "key") -> Key:
    return base64.b64decode(row[f"{field}_b64"]) if row.get(f"{field}_b64") else row.get(field) or ""


def value_in(row: dict[str, Any]) -> Any:
    """The value in a row of a list, in the form that `get` gives."""
    if "value" in row:
        return row["value"]
    body = row["text"].encode() if "text" in row else base64.b64decode(row["value_b64"])
    if row.get("content_encoding"):
        body = httpx.Response(200, content=body, headers={"Content-Encoding": row["content_encoding"]}).content
    return decode(body, row["content_type"])


def entry_of(key: Key, response: httpx.Response) -> Entry:
    is_several = response.status_code == 300
    values = tuple(map(value_in, response.json()["siblings"])) if is_several else (value_of(response),)
    left = float(response.headers.get("Ringfort-Expires-In-Ms", math.inf)) / 1000
    return Entry(key, response.headers["ETag"], values, time.monotonic() - response.elapsed.total_seconds() + left)
