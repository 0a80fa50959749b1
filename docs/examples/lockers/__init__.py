"""Simulated parcel lockers and their head office. README.md says how the app serves them."""

import json
import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import ringfort

LOCKERS = ["harbour", "hills", "market"]
# A job that a failed node has leased is delivered again after this time.
LEASE_S = 5

T = TypeVar("T")


def connect(name: str) -> ringfort.Client:
    return ringfort.Client(os.environ["RINGFORT_URL"].split(","), Path(f"{name}.token").read_text().strip())


def append_log(name: str, entry: object) -> None:
    with Path(f"{name}.ndjson").open("a") as file:
        file.write(json.dumps(entry) + "\n")


def read_log(name: str) -> list[Any]:
    """Leaves out a line that is still being written."""
    path = Path(f"{name}.ndjson")
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def repeat(step: Callable[[], None], pause: float) -> None:
    while True:
        try:
            step()
        except ringfort.Error as error:
            logging.getLogger(__name__).warning("trying again after: %s", error)
        time.sleep(pause)


def until(what: str, check: Callable[[], T | None]) -> T:
    """Repeats `check` until it returns a true value, also through an outage."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(ringfort.Unavailable, ringfort.UnknownOutcome):
            if found := check():
                return found
        time.sleep(0.2)
    raise TimeoutError(f"timed out waiting for {what}")
