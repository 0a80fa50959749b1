"""The head office pulls the bills into its SQLite file. It needs no open port, and may be away for weeks."""

import sqlite3

from . import connect

TABLES = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS bills (id PRIMARY KEY);
CREATE TABLE IF NOT EXISTS lines (bill, meter, number, at, wh, tariff, millicents);
"""
LINE = "INSERT INTO lines VALUES (:id, :meter, :number, :at, :wh, :tariff, :millicents)"


def main() -> None:
    books = sqlite3.connect("office.db")
    books.executescript(TABLES)

    for events in connect().consume("office", lease=15):
        # The batch is acknowledged only after this commit, so an event may come twice but is never lost.
        with books:
            for bill in (event["data"] for event in events if event["type"] == "ringfort.put"):
                if books.execute("INSERT OR IGNORE INTO bills VALUES (?)", [bill["id"]]).rowcount:
                    books.executemany(LINE, [bill | line for line in bill["lines"]])
