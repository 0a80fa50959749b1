"""A worker of the task `billing`. Each run gives each meter one bill for its new readings.

The task keeps billers from working side by side, but a frozen one may wake up late. So a compare-and-set of the meter's
account decides which readings a bill has. The account keeps its last bill until that is in the bucket `bills`.
"""

import logging
import time
from datetime import datetime
from itertools import islice
from typing import Any

import ringfort

from . import connect, reading_key, station_of

log = logging.getLogger("biller")

NEW_ACCOUNT = {"number": 0, "millicents": 0, "bill": None}


class NothingNew(Exception):
    pass


def price(db: ringfort.Client, station: str, tariff: ringfort.Document) -> Any:
    def compute() -> Any:
        row = db.get("stations", station)
        assert row, f"{station} is no station"
        return tariff.value["cents_per_kwh"] + int(row.value["grid_cents_per_kwh"])

    # A new tariff gives a new id, and a changed station drops the result.
    return db.cached("prices", f"{station}/{tariff.version}", compute, of=[f"stations/{station}"])


def new_lines(db: ringfort.Client, meter: str, first: int) -> list[dict[str, Any]]:
    lines = []
    readings = db.scan("readings", f"{meter}/", start=reading_key(meter, first))
    for number, entry in enumerate(islice(readings, 100), first):
        reading = entry.value
        tariff = db.document("tariff", at=datetime.fromisoformat(reading["at"]))
        # A list is no snapshot, and the tariff of the last moments may still change. The next run goes on from here.
        if reading["number"] != number or not tariff or not tariff.is_final:
            break
        millicents = reading["wh"] * price(db, station_of(meter), tariff)
        lines.append(reading | {"tariff": tariff.version, "millicents": millicents})
    return lines


def publish(db: ringfort.Client, bill: dict[str, Any] | None) -> None:
    if bill and not db.get("bills", bill["id"]):
        db.put("bills", bill["id"], bill)


def bill_meter(db: ringfort.Client, meter: str) -> int:
    def charge(account: dict[str, Any]) -> dict[str, Any]:
        publish(db, account["bill"])  # its biller may have died
        if not (lines := new_lines(db, meter, account["number"] + 1)):
            raise NothingNew
        return {
            "number": lines[-1]["number"],
            "millicents": account["millicents"] + sum(line["millicents"] for line in lines),
            "bill": {"id": reading_key(meter, lines[0]["number"]), "meter": meter, "lines": lines},
        }

    try:
        bill = db.update("accounts", meter, charge, NEW_ACCOUNT)["bill"]
    except NothingNew:
        return 0
    publish(db, bill)
    return len(bill["lines"])


def main(name: str) -> None:
    db = connect()
    with db.program(name) as program:
        while True:
            try:
                with program.take("billing") as run:
                    readings = 0
                    for session in db.scan("sessions"):
                        run.check()
                        readings += bill_meter(db, str(session.key))
                    run.note = f"{readings} readings"
            except ringfort.Error as error:
                log.warning("the run failed: %s", error)
                time.sleep(1)
