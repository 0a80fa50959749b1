"""Twelve meters. Each has a token of its own, and repeats a reading until a gateway confirms it."""

import logging
import random
import sqlite3
import threading
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import httpx
import ringfort

from . import connect

TABLE = "CREATE TABLE IF NOT EXISTS readings (meter, number, at, wh, confirmed, PRIMARY KEY (meter, number))"


def report(db: ringfort.Client, http: httpx.Client, meter: str, reading: dict[str, Any]) -> None:
    # The route names a gateway, which may name the one that holds the session. httpx would drop the token on the way.
    answer = db.request("POST", f"/d/meters/{meter}", reading, repeat=True)
    for _ in range(3):
        if answer.is_redirect:
            answer = http.post(answer.headers["Location"], json=reading)
    answer.raise_for_status()


def measure(meter: str, token: str) -> None:
    db, http = connect(token), httpx.Client(headers={"Authorization": f"Bearer {token}"}, trust_env=False)
    memory = sqlite3.connect("meters.db", isolation_level=None, timeout=60)
    last = "SELECT number, at, wh, confirmed FROM readings WHERE meter = ? ORDER BY number DESC LIMIT 1"
    while True:
        number, at, wh, confirmed = memory.execute(last, [meter]).fetchone() or (0, "", 0, True)
        if confirmed:
            number, at, wh = number + 1, datetime.now(UTC).isoformat(timespec="milliseconds"), random.randint(1, 500)
            memory.execute("INSERT INTO readings VALUES (?, ?, ?, ?, FALSE)", [meter, number, at, wh])
        try:
            report(db, http, meter, {"number": number, "at": at, "wh": wh})
            memory.execute("UPDATE readings SET confirmed = TRUE WHERE meter = ? AND number = ?", [meter, number])
        except (ringfort.Error, httpx.HTTPError) as error:
            logging.getLogger(meter).info("%s repeats reading %s: %s", meter, number, error)
        time.sleep(random.uniform(0.5, 1.5))


def main() -> None:
    sqlite3.connect("meters.db").executescript(f"PRAGMA journal_mode = WAL; {TABLE}")
    for line in Path("meters.tokens").read_text().splitlines():
        threading.Thread(target=measure, args=line.split("\t")).start()
