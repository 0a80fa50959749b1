"""The readings of 100,000 devices: in batches to fill a cluster, and singly at a steady rate."""

import itertools
import json
import random
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from cluster import Client

DEVICES = 100_000
RATE = 111
JOBS_RATE = 5


def create_buckets(cluster):
    client = Client(cluster.nodes[0])
    client.retry("PUT", "/v1/buckets/readings", '{"kind":"lww","ttl":"90d"}')
    for name, kind in (("jobs", "queue"), ("firmware", "file"), ("settings", "lww")):
        client.retry("PUT", f"/v1/buckets/{name}", f'{{"kind":"{kind}"}}')


def readings(cluster):
    """Keys that the cluster does not have yet, with values. Devices report in no particular order."""
    while True:
        cluster.state["round"] += 1
        dice = random.Random(cluster.state["round"])
        at = time.strftime("%Y-%m-%dT%H:%M", time.gmtime(1_790_000_000 + 900 * cluster.state["round"]))
        for device in dice.sample(range(DEVICES), DEVICES):
            bits = dice.getrandbits(40)
            yield f"m{device:06}/{at}", f'{{"wh":{bits >> 17},"volts":22{bits % 10}.5,"amps":{bits % 997},"ok":true}}'


def fill(cluster, count, ttl=lambda _: "90d"):
    """`ttl` gets the number of a reading."""
    rows, lock = enumerate(itertools.islice(readings(cluster), count)), threading.Lock()

    def next_batch():
        with lock:
            return [
                f'{{"op":"put","bucket":"readings","ttl":"{ttl(number)}","key":"{key}","value":{value}}}'
                for number, (key, value) in itertools.islice(rows, 1000)
            ]

    def write(node):
        client = Client(node)
        for ops in iter(next_batch, []):
            for _ in range(600):
                body = client.retry("POST", "/v1/batch", '{"ops":[' + ",".join(ops) + "]}")
                if body.count(b'"status":200') == len(ops):
                    break
                ops = [op for op, it in zip(ops, json.loads(body)["results"], strict=True) if it["status"] != 200]
                time.sleep(0.5)
            else:
                raise RuntimeError(body[:300])

    with ThreadPoolExecutor() as pool:
        list(pool.map(write, 2 * [node for node in cluster.nodes if node.process]))


def put_reading(client, key, value):
    return client.send("PUT", f"/v1/kv/readings/{key}", value, {"Idempotency-Key": str(uuid.uuid4())}) is not None


def run_job(client, _key, value):
    if client.send("POST", "/v1/queue/jobs", value) is None:
        return False
    taken = client.send("POST", "/v1/queue/jobs/take?wait=5s")
    if taken is None:
        return False
    receipts = [json.dumps({"receipt": job["receipt"]}) for job in json.loads(taken)["jobs"]]
    return all(client.send("POST", "/v1/queue/jobs/done", receipt) is not None for receipt in receipts)


class Load:
    """Sends requests on a fixed schedule. A latency counts from when its request was due."""

    def __init__(self, cluster, request, rate):
        self.request, self.rate = request, rate
        self.rows, self.lock, self.ended = enumerate(readings(cluster)), threading.Lock(), threading.Event()
        self.latencies, self.failures = [], []
        self.nodes = cluster.nodes[:3] * (1 + rate // 30)

    def __enter__(self):
        self.began = time.monotonic()
        self.pool = ThreadPoolExecutor(len(self.nodes))
        self.workers = self.pool.map(self.work, self.nodes)
        return self

    def __exit__(self, *_):
        self.ended.set()
        list(self.workers)
        self.pool.shutdown()

    def work(self, node):
        client = Client(node)
        while True:
            with self.lock:
                number, row = next(self.rows)
            due = self.began + number / self.rate
            if self.ended.wait(due - time.monotonic()):
                return

            if not self.request(client, *row):
                self.failures.append(f"{time.strftime('%X')} {node.name}: {client.last}")
            self.latencies.append(time.monotonic() - due)

    def p99_ms(self, skipped=0):
        latencies = sorted(self.latencies[skipped:])
        return 1000 * latencies[len(latencies) * 99 // 100]
