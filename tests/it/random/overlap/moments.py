"""Restores to random times, and the history against which they are checked.

Beside the app's work, one client puts numbered keys and deletes each a little later. It sends one request at a time,
so every moment of the cluster holds a run of consecutive numbers. A deleted key that is back breaks the run.
"""
from __future__ import annotations

import datetime
import json
import math
import os
import random
import re
import threading
import time
from typing import Any, NamedTuple

from nodes import require
from overlap.operators import check_restored
from overlap.threads import ensure

# The number of keys that exist between a deletion and the next put.
WINDOW = 20
# A moment's time is taken after its snapshot, which a fault can delay.
SNAPSHOT_SECONDS_MAX = 10


class Put(NamedTuple):
    began: float
    ended: float
    acknowledged_jobs: dict[str, int]


def parse_time(text: str) -> float:
    return datetime.datetime.fromisoformat(text).timestamp()


class History:
    def __init__(self, run: Any) -> None:
        self.cluster, self.threads, self.workload = run.cluster, run.threads, run.workload
        self.backup_dir = f"{self.cluster.directory}/backups"
        self.puts: list[Put] = []  # by the number of the key
        self.is_stopping = threading.Event()

    def start(self) -> None:
        os.mkdir(self.backup_dir)
        self.cluster.command("bucket", "create", "numbers", "--kind", "lww")
        self.threads.spawn(self.write)

        self.threads.sleep(SNAPSHOT_SECONDS_MAX + 2)
        self.cluster.command("config", "set", "backup_increments", "2s")
        self.cluster.command("config", "set", "backup_dir", self.backup_dir)
        self.cluster.persist(self.spans)

    def write(self) -> None:
        while not self.is_stopping.wait(0.1):
            number, began = len(self.puts), time.time()
            # A restore may hold the key before its put is acknowledged.
            self.puts.append(Put(began, math.inf, {}))
            self.send("PUT", number)
            self.puts[number] = Put(began, time.time(), dict(self.workload.acknowledged))
            if number >= WINDOW:
                self.send("DELETE", number - WINDOW)

    def send(self, method: str, number: int) -> None:
        def attempt() -> None:
            body = "x" if method == "PUT" else None
            status = self.cluster.any_node().send(method, f"/v1/kv/numbers/{number:06}", body).status
            require(200 <= status < 300, f"{method} of the key {number} gets {status}")

        self.cluster.persist(attempt)

    def spans(self) -> list[dict[str, Any]]:
        listed = self.cluster.any_node().try_get("/v1/restore-points")
        spans = [span for span in listed["spans"] if span["of_this_cluster"]]
        require(spans, f"no time can be restored: {listed}")
        return spans

    def last_put_before(self, moment: float) -> tuple[int, Put]:
        """The newest put that the moment must hold."""
        return [(number, put) for number, put in enumerate(self.puts) if put.ended < moment - SNAPSHOT_SECONDS_MAX][-1]

    def check_numbers(self, node: Any, moment: float) -> None:
        numbers = [int(item["key"]) for item in node.try_get("/v1/kv/numbers?limit=1000")["keys"]]
        ensure("conservation", numbers, f"{node.name} has no numbers")

        newest = numbers[-1]
        runs = [list(range(max(0, newest + 1 - length), newest + 1)) for length in (WINDOW, WINDOW + 1)]
        ensure("conservation", numbers in runs, f"{node.name} has the numbers {numbers}")
        ensure("conservation", newest >= self.last_put_before(moment)[0], f"{node.name} lacks the puts after {newest}")
        ensure("conservation", self.puts[newest].began <= moment, f"{node.name} has the later put {newest}")

    def purged_count(self) -> int:
        pages = [node.send("GET", "/metrics").body.decode() for node in self.cluster.nodes]
        pattern = re.compile(r"^ringfort_purged_graves_total\S* (\d+)", re.MULTILINE)
        return sum(int(count) for page in pages for count in pattern.findall(page))


def restore_to_time(run: Any, rng: random.Random) -> None:
    """Restores a time of the last minute or, as often, of the whole run."""
    history: History = run.history
    spans = run.cluster.persist(history.spans)
    first, last = min(parse_time(span["from"]) for span in spans), max(parse_time(span["until"]) for span in spans)
    requested = rng.uniform(rng.choice([first, max(first, last - 60)]), last) + 0.001
    at = datetime.datetime.fromtimestamp(requested, datetime.timezone.utc).isoformat(timespec="milliseconds")

    # The spare only reads the backups: its own are off until it is discarded.
    spare = run.cluster.create("spare", run.counts["restore-to-time"])
    spare.configure(f'backup_dir = "{history.backup_dir}"\nbackup_increments = "off"')
    spare.start()
    words = "restore", "--at", at, "--cluster", spans[0]["cluster"]
    moment = parse_time(json.loads(spare.command(*words, "--dry-run", "--json"))["at"])
    ensure("backup", moment <= requested, f"the restore to {at} uses a later moment")
    run.say(f"  the moment is {requested - moment:.1f} s before {at}")
    spare.command(*words, "--promote")

    history.check_numbers(spare, moment)
    check_restored(run, spare, history.last_put_before(moment)[1].acknowledged_jobs, address_delay=0)
