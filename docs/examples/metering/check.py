"""Compares the meters' own records with the books of the head office."""

import sqlite3
import sys
import time
from collections import Counter, defaultdict
from datetime import datetime

from . import connect, grid_fees, station_of


def main(patience: str = "120") -> None:
    db, books = connect(), sqlite3.connect("office.db")
    confirmed = sqlite3.connect("meters.db").execute("SELECT meter, number, at, wh FROM readings WHERE confirmed").fetchall()
    accounts = {str(entry.key): entry.value["state"] for entry in db.scan("meters")}
    due = {row[:2] for row in confirmed} | {(meter, account["billed"]) for meter, account in accounts.items() if account["billed"]}
    deadline = time.monotonic() + float(patience)
    while not due <= set(books.execute("SELECT meter, number FROM lines")) and time.monotonic() < deadline:
        time.sleep(1)

    # From the history, not by `at` as the app asks.
    versions = db.request("GET", "/v1/documents/tariff/versions?limit=1000").json()["versions"]
    tariffs = sorted((datetime.fromisoformat(it["from"]), it["version"]) for it in versions if it["state"] != "cancelled")
    cents = {n: db.request("GET", f"/v1/documents/tariff/versions/{n}").json()["cents_per_kwh"] for _, n in tariffs}

    billed, faults, by_tariff, fees = defaultdict(list), [], Counter[int](), grid_fees()
    for meter, number, *line in books.execute("SELECT meter, number, at, wh, tariff, millicents FROM lines"):
        billed[meter, number].append(line)
    for meter, number, at, wh in confirmed:
        _, tariff = max(one for one in tariffs if one[0] <= datetime.fromisoformat(at))
        by_tariff[tariff] += 1
        if billed[meter, number] != [right := [at, wh, tariff, wh * (cents[tariff] + fees[station_of(meter)])]]:
            faults.append(f"reading {number} of {meter} should be billed as {right}, but has {billed[meter, number]}")
    for meter, account in accounts.items():
        total = sum(line[-1] for number in range(1, account["billed"] + 1) for line in billed[meter, number])
        if total != account["millicents"]:
            faults.append(f"the account of {meter} has {account['millicents']} millicents, but its bills have {total}")
    if faults:
        sys.exit("\n".join(faults[:20]))
    print(f"{len(confirmed)} readings, each billed once and at the head office; by tariff: {dict(sorted(by_tariff.items()))}")
