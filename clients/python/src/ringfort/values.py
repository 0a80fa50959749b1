"""Values, as Python has them and as HTTP carries them."""

import base64
import json
import math
from dataclasses import dataclass
from typing import Any, NoReturn

import httpx

from .answers import is_packed
from .coding import unpacked
from .errors import Siblings
from .urls import Key


@dataclass(frozen=True)
class Entry:
    """A key with its value. `key` is bytes only if it is not UTF-8."""

    key: Key
    etag: str
    values: tuple[Any, ...]
    expires: float = math.inf
    """When its TTL ends, by `time.monotonic()`."""
    unavailable_fields: tuple[str, ...] = ()
    """The strong fields of a map that `get` had to leave out, because the node reaches no majority."""

    @property
    def value(self) -> Any:
        """Parsed JSON, text or bytes, by the content type."""
        return only(self.key, self.values)


def only(key: Key, values: tuple[Any, ...]) -> Any:
    if len(values) != 1:
        raise Siblings(f"{key!r} has {len(values)} concurrent values")
    return values[0]


def encode(value: Any) -> tuple[bytes, dict[str, str]]:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value), {"Content-Type": "application/octet-stream"}
    if isinstance(value, str):
        return value.encode(), {"Content-Type": "text/plain; charset=utf-8"}
    return encode_json(value)


def encode_json(value: Any) -> tuple[bytes, dict[str, str]]:
    text = json.dumps(value, allow_nan=False, separators=(",", ":"), default=refuse)
    # After `dumps`, which refuses a value that contains itself.
    check_names(value)
    return text.encode(), {"Content-Type": "application/json"}


def refuse(value: object) -> NoReturn:
    raise TypeError(f"JSON cannot hold a {type(value).__name__}; convert it to text, a number, a list or a dict")


def check_names(value: Any) -> None:
    """`json.dumps` turns the key 1 into "1" without a word, even beside another "1"."""
    waiting = [value]
    while waiting:
        if isinstance(one := waiting.pop(), dict):
            for name in one:
                if not isinstance(name, str):
                    raise TypeError(f"the keys of a dict must be text in JSON, and {name!r} is not")
            waiting.extend(one.values())
        elif isinstance(one, list | tuple):
            waiting.extend(one)


def finite(text: str) -> float:
    if math.isinf(number := float(text)):
        raise ValueError("the number is too large for a float")
    return number


def decode(body: bytes, content_type: str) -> Any:
    """What cannot be read as its type says comes as bytes, so that one device's value stops no reader."""
    kind = content_type.partition(";")[0].strip().lower()
    try:
        # `curl -d` sends JSON as a form. Lists and events go by the same rule.
        if not kind or "json" in kind or kind.endswith("urlencoded"):
            return json.loads(body.decode(json.detect_encoding(body)), parse_float=finite)
        return body.decode() if kind.startswith("text/") else body
    except (ValueError, RecursionError):
        return body


def value_of(response: httpx.Response) -> Any:
    if is_packed(response):
        return response.content
    # A node serves types that a browser would execute under a harmless one.
    headers = response.headers
    return decode(response.content, headers.get("Ringfort-Content-Type") or headers.get("Content-Type", ""))


def key_in(row: dict[str, Any], field: str = "key") -> Key:
    return base64.b64decode(row[f"{field}_b64"]) if row.get(f"{field}_b64") else row.get(field) or ""


def value_in(row: dict[str, Any]) -> Any:
    """The value in a row of a list or in an event, in the form that `get` gives."""
    if "value" in row:
        return row["value"]
    body = row["text"].encode() if "text" in row else base64.b64decode(row["value_b64"])
    plain = unpacked(body, row.get("content_encoding", ""))
    return body if plain is None else decode(plain, row["content_type"])


def presence_value_in(row: dict[str, Any]) -> Any:
    return row.get("value", row.get("text"))
