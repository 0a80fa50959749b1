"""The head office pulls the bills into its SQLite file. It needs no open port, and may be away for weeks."""

import sqlite3

from . import connect

TABLES = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS lines (bill, meter, number, at, wh, tariff, millicents);
CREATE INDEX IF NOT EXISTS readings ON lines (meter, number);
"""
# A standby that takes over bills the last readings again, and may group them into other bills.
LINE = """
INSERT INTO lines SELECT :id, :meter, :number, :at, :wh, :tariff, :millicents
WHERE NOT EXISTS (SELECT * FROM lines WHERE meter = :meter AND number = :number)
"""


def main() -> None:
    books = sqlite3.connect("office.db")
    books.executescript(TABLES)

    for events in connect().consume("office", lease=15):
        # The batch is acknowledged only after this commit, so an event may come twice but is never lost.
        with books:
            for bill in (event["data"] for event in events if event["type"] == "ringfort.put"):
                books.executemany(LINE, [bill | line for line in bill["lines"]])
