"""Compares the meters' own records with the bills at the head office."""

import sqlite3
import sys
import time
from collections import Counter, defaultdict
from datetime import datetime
from typing import NamedTuple

import ringfort

from . import connect, grid_fees, station_of

# A meter and the number of one of its readings.
ReadingId = tuple[str, int]


class Tariff(NamedTuple):
    since: datetime
    version: int
    cents_per_kwh: int


class Line(NamedTuple):
    at: str
    wh: int
    tariff: int
    millicents: int


def read_tariffs(db: ringfort.Client) -> list[Tariff]:
    """Reads the history, so that the check does not depend on the lookup by time that the app uses."""
    tariffs = []
    for entry in db.request("GET", "/v1/documents/tariff/versions?limit=1000").json()["versions"]:
        if entry["state"] != "cancelled":
            value = db.request("GET", f"/v1/documents/tariff/versions/{entry['version']}").json()
            tariffs.append(Tariff(datetime.fromisoformat(entry["from"]), entry["version"], value["cents_per_kwh"]))
    return tariffs


def wait_for_lines(expected: set[ReadingId], timeout: float) -> dict[ReadingId, list[Line]]:
    """Returns the billed lines once each expected reading has one, or after the timeout."""
    office = sqlite3.connect("office.db")
    deadline = time.monotonic() + timeout

    while True:
        lines = defaultdict(list)
        for meter, number, *line in office.execute("SELECT meter, number, at, wh, tariff, millicents FROM lines"):
            lines[meter, number].append(Line(*line))

        if expected <= lines.keys() or time.monotonic() >= deadline:
            return lines
        time.sleep(1)


def main(timeout: str = "120") -> None:
    db = connect()
    meters = sqlite3.connect("meters.db")
    confirmed = meters.execute("SELECT meter, number, at, wh FROM readings WHERE confirmed").fetchall()
    accounts = {str(entry.key): entry.value["state"] for entry in db.scan("meters")}

    expected = {(meter, number) for meter, number, _, _ in confirmed}
    expected |= {(meter, account["billed"]) for meter, account in accounts.items() if account["billed"]}
    billed = wait_for_lines(expected, float(timeout))
    tariffs = read_tariffs(db)
    fees = grid_fees()

    faults = []
    by_tariff = Counter[int]()
    for meter, number, at, wh in confirmed:
        tariff = max(tariff for tariff in tariffs if tariff.since <= datetime.fromisoformat(at))
        by_tariff[tariff.version] += 1

        correct = Line(at, wh, tariff.version, wh * (tariff.cents_per_kwh + fees[station_of(meter)]))
        if billed[meter, number] != [correct]:
            faults.append(f"reading {number} of {meter} should be billed as {correct}, but has {billed[meter, number]}")

    for meter, account in accounts.items():
        numbers = range(1, account["billed"] + 1)
        total = sum(line.millicents for number in numbers for line in billed[meter, number])
        if total != account["millicents"]:
            faults.append(f"the account of {meter} has {account['millicents']} millicents, but its bills have {total}")

    if faults:
        sys.exit("\n".join(faults[:20]))
    counts = dict(sorted(by_tariff.items()))
    print(f"{len(confirmed)} readings, each billed once and at the head office; by tariff: {counts}")
