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

TABLE = "CREATE TABLE IF NOT EXISTS readings (meter, number, at, wh, confirmed, PRIMARY KEY (meter, number))"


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
    last = "SELECT number, at, wh, confirmed FROM readings WHERE meter = ? ORDER BY number DESC LIMIT 1"

    while True:
        number, at, wh, confirmed = memory.execute(last, [meter]).fetchone() or (0, "", 0, True)
        if confirmed:
            number, at, wh = number + 1, datetime.now(UTC).isoformat(timespec="milliseconds"), energy_wh(meter)
            memory.execute("INSERT INTO readings VALUES (?, ?, ?, ?, FALSE)", [meter, number, at, wh])

        try:
            outcome: object = db.call_app("POST", "/app/readings", {"number": number, "at": at, "wh": wh}).status
        except ringfort.Error as error:
            outcome = error

        if outcome == 204:
            memory.execute("UPDATE readings SET confirmed = TRUE WHERE meter = ? AND number = ?", [meter, number])
        else:
            logging.getLogger(meter).info("%s repeats reading %s: %s", meter, number, outcome)
        time.sleep(random.uniform(0.5, 1.5))


def main() -> None:
    sqlite3.connect("meters.db").executescript(f"PRAGMA journal_mode = WAL; {TABLE}")
    for line in Path("meters.tokens").read_text().splitlines():
        threading.Thread(target=measure, args=line.split("\t")).start()
