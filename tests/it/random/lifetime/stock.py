"""The data that the old release stores. Each value follows from its key, so the checks need no copy."""
import itertools
import json
import random
import subprocess
from concurrent.futures import ThreadPoolExecutor

from nodes import parse, require
from overlap.checks import OPENING_BALANCE
from overlap.threads import ensure

READINGS_PER_DEVICE = 100
BATCH = 1000
# Ten days apart and never on a step of the clock. The others outlast the run.
EXPIRING_READINGS = 39
LARGE_FILE_BYTES = 10_000_000
DELAY_DAYS = 30


def ttl_days(number):
    return 10 * number + 5 if number < EXPIRING_READINGS else 3000


def reading(device, number):
    return {"wh": (device * 7919 + number * 104_729) % 1_000_003, "volts": 220 + device % 19, "ok": True}


def file_bytes(number):
    return random.Random(number).randbytes(LARGE_FILE_BYTES if number % 20 == 0 else 20_000 + number)


class Stock:
    def __init__(self, site, readings):
        self.site = site
        self.devices = readings // READINGS_PER_DEVICE
        self.objects = self.jobs = max(self.devices // 10, 100)
        self.files = max(self.devices // 100, 20)

    def fill(self):
        node = self.site.nodes[0]
        for name, kind in ("readings", "lww"), ("firmware", "file"), ("backlog", "queue"), ("later", "queue"):
            node.ask("PUT", f"/v1/buckets/{name}", {"kind": kind})

        self.each(self.put_file, range(self.files))
        self.each(self.put_object, range(self.objects))
        self.each(self.put_job, range(self.jobs))
        self.each(self.put_readings, itertools.product(range(READINGS_PER_DEVICE), range(0, self.devices, BATCH)))

    def each(self, work, items):
        def persist(item):
            return self.site.persist(lambda: work(self.site.any_node(), item))

        pool = ThreadPoolExecutor(6)
        try:
            return list(pool.map(persist, items))
        finally:
            pool.shutdown(cancel_futures=True)

    def put_file(self, node, number):
        expect_success(node.send("PUT", f"/v1/files/firmware/{number}", file_bytes(number)))

    def put_object(self, node, number):
        call = {"kind": "Account", "id": f"old{number}", "method": "credit", "argument": number, "once": "opening"}
        expect_success(node.send("POST", "/app/", call))

    def put_job(self, node, number):
        path = f"later?delay={DELAY_DAYS}d" if number % 10 == 0 else "backlog"
        expect_success(node.send("POST", f"/v1/queue/{path}", {"number": number}, {"Idempotency-Key": str(number)}))

    def put_readings(self, node, batch):
        number, first = batch
        ops = [{"op": "put", "bucket": "readings", "key": f"m{device:06}/{number:02}", "ttl": f"{ttl_days(number)}d",
                "value": reading(device, number)} for device in range(first, min(first + BATCH, self.devices))]

        results = parse(expect_success(node.send("POST", "/v1/batch", {"ops": ops})))["results"]
        require(all(result["status"] == 200 for result in results), "a part of a batch has failed")

    def live_readings(self):
        return self.devices * sum(ttl_days(number) > self.site.age_days for number in range(READINGS_PER_DEVICE))

    def check(self, node):
        self.check_readings(node)

        for number in range(self.files):
            stored = node.ask("GET", f"/v1/files/firmware/{number}").body
            ensure("conservation", stored == file_bytes(number), f"{node.name}: file {number} has changed")

        for number in range(self.objects):
            row = node.get(f"/v1/kv/accounts/old{number}")
            balance = row["state"][f"balance{row['format']}"]
            ensure("conservation", balance == OPENING_BALANCE + number, f"{node.name}: old{number} is {row}")

    def check_readings(self, node):
        seen = bytearray(self.devices * READINGS_PER_DEVICE)
        environment = {**node.environment, "RINGFORT_DATA": node.data}

        with subprocess.Popen([node.binary, "export", "readings"], env=environment, stdout=subprocess.PIPE) as export:
            for row in map(json.loads, export.stdout):
                device, number = map(int, row["key"][1:].split("/"))
                is_right = row["value"] == reading(device, number) and ttl_days(number) > self.site.age_days
                ensure("conservation", is_right, f"{node.name} has the reading {row} on day {self.site.age_days}")
                seen[device * READINGS_PER_DEVICE + number] = 1

        ensure("answer", export.returncode == 0, f"{node.name}: the export ends with {export.returncode}")
        ensure("conservation", sum(seen) == self.live_readings(),
               f"{node.name} has {sum(seen)} of {self.live_readings()} readings")

    def take_jobs(self, queue):
        """Works the queue off, and requires each of its jobs."""
        missing = {number for number in range(self.jobs) if (number % 10 == 0) == (queue == "later")}

        def take(node, _):
            for job in parse(expect_success(node.send("POST", f"/v1/queue/{queue}/take?wait=1s")))["jobs"]:
                missing.discard(job["value"]["number"])
                expect_success(node.send("POST", f"/v1/queue/{queue}/done", {"receipt": job["receipt"]}))

        def take_rest():
            self.each(take, range(len(missing) or 1))
            counts = self.site.any_node().try_get(f"/v1/queue/{queue}")
            require(not missing and not counts["ready"] + counts["running"], f"`{queue}` lacks {len(missing)} jobs: {counts}")

        self.site.threads.until("conservation", take_rest)


def expect_success(answer):
    require(200 <= answer.status < 300, f"a request gets {answer.status}: {answer.body[:400]}")
    return answer.body
