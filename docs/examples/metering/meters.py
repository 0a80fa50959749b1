"""Twelve meters. Each has a token of its own, and repeats a reading until the app confirms it."""

import logging
import random
import sqlite3
import threading
import time
from datetime import UTC, datetime
from pathlib import Path

import ringfort

from . import connect

TABLE = """
CREATE TABLE IF NOT EXISTS readings (meter, number, at, wh, confirmed, PRIMARY KEY (meter, number));
CREATE INDEX IF NOT EXISTS unconfirmed ON readings (meter, number) WHERE NOT confirmed;
"""


def energy_wh(meter: str) -> int:
    """A number in the file METER.load adds to each reading."""
    try:
        load = int(Path(f"{meter}.load").read_text())
    except (FileNotFoundError, ValueError):
        load = 0
    return load + random.randint(1, 500)


def measure(meter: str, token: str) -> None:
    db = connect(token)
    memory = sqlite3.connect("meters.db", isolation_level=None, timeout=60)
    oldest = "SELECT number, at, wh FROM readings WHERE meter = ? AND NOT confirmed ORDER BY number LIMIT 1"
    add = "INSERT INTO readings SELECT ?1, coalesce(max(number), 0) + 1, ?2, ?3, FALSE FROM readings WHERE meter = ?1"
    mark = "UPDATE readings SET confirmed = ? WHERE meter = ? AND number = ?"

    while True:
        if not memory.execute(oldest, [meter]).fetchone():
            memory.execute(add, [meter, datetime.now(UTC).isoformat(timespec="milliseconds"), energy_wh(meter)])
        number, at, wh = memory.execute(oldest, [meter]).fetchone()

        try:
            outcome: object = db.call_app("POST", "/app/readings", {"number": number, "at": at, "wh": wh}).status
        except ringfort.Error as error:
            outcome = error

        if outcome == 204:
            memory.execute(mark, [True, meter, number])
        elif outcome == 409:
            # A standby has taken over, or a backup was restored, without the last confirmed readings.
            memory.execute(mark, [False, meter, number - 1])
        else:
            logging.getLogger(meter).info("%s repeats reading %s: %s", meter, number, outcome)
        time.sleep(random.uniform(0.5, 1.5))


def main() -> None:
    sqlite3.connect("meters.db").executescript(f"PRAGMA journal_mode = WAL; {TABLE}")
    for line in Path("meters.tokens").read_text().splitlines():
        threading.Thread(target=measure, args=line.split("\t")).start()
