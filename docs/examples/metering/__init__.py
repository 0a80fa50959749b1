"""Meters report, an app bills, and a head office gets the bills. README.md is the tutorial."""

import csv
import json
import os
from pathlib import Path
from typing import Any

import ringfort

HERE = Path(__file__).parent


def dev_cluster() -> Any:
    return json.loads(Path("ringfort-dev/dev.json").read_text())


def connect(token: str | None = None) -> ringfort.Client:
    urls = os.environ.get("RINGFORT_URL") or dev_cluster()["endpoints"]
    return ringfort.Client(urls, token or Path("programs.token").read_text())


def station_of(meter: str) -> str:
    return meter.rpartition("-")[0]


def grid_fees() -> dict[str, int]:
    with (HERE / "stations.csv").open(newline="") as file:
        return {row["station"]: int(row["grid_cents_per_kwh"]) for row in csv.DictReader(file)}
