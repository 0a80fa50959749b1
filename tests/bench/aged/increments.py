"""Increments to SeaweedFS with the default settings: an idle hour, an hour without S3, and the loss of the site."""

import contextlib
import itertools
import json
import random
import string
import time
from concurrent.futures import ThreadPoolExecutor

from large import started
from seaweed import Storage

from cluster import Client, wait_for

WRITES_PER_SECOND = 5
KEYS = 2000
# The files of a new chain are read back within this time.
FIRST_CHECK_SECONDS = 660


def saved_until(node):
    return node.metric("backup_current_timestamp_seconds")


def total(cluster, metric):
    return sum(node.metric(metric) for node in cluster.nodes)


def begin_chain(cluster, storage):
    node = cluster.nodes[0]
    Client(node).retry("PUT", "/v1/buckets/b", '{"kind":"lww"}')
    Client(node).retry("PUT", "/v1/kv/b/first", "1")
    storage.configure(node)
    wait_for("the base", lambda: saved_until(node), 120)


def idle(options, cleanups):
    storage = Storage(options.keep / "idle-s3", cleanups)
    with started(options.binary, options.keep / "idle", 3) as cluster:
        begin_chain(cluster, storage)
        time.sleep(FIRST_CHECK_SECONDS)

        before = storage.proxy.requests
        time.sleep(options.outage_seconds)
        requests = storage.proxy.requests - before
        print(f"idle: {requests} requests in {options.outage_seconds} s", flush=True)
        assert requests <= 2
        assert saved_until(cluster.nodes[0]) > time.time() - 70


class Writer:
    """Overwrites keys in turn with 100 random characters, and records each acknowledged write."""

    def __init__(self, cluster):
        self.clients = itertools.cycle(map(Client, cluster.nodes))
        self.writes = []

    def write_until(self, condition):
        while not condition():
            key = f"meter-{len(self.writes) % KEYS:06}"
            value = "".join(random.choices(string.ascii_letters + string.digits, k=98))
            client = next(self.clients)
            assert client.send("PUT", f"/v1/kv/b/{key}", json.dumps(value)) is not None, client.last
            self.writes.append((time.time(), key, value))
            time.sleep(1 / WRITES_PER_SECOND)

    def write_for(self, seconds):
        end = time.time() + seconds
        self.write_until(lambda: time.time() > end)

    def write_until_increment(self, node):
        began, saved = time.time(), saved_until(node)
        self.write_until(lambda: saved_until(node) > saved or time.time() > began + 300)
        assert saved_until(node) > saved, "no increment in 5 minutes"
        return time.time() - began

    def first_lost_write(self, node):
        """Checks that the node has the values of one moment. Returns the time of the first later write."""
        lines = Client(node).retry("GET", "/v1/buckets/b/export").splitlines()
        restored = {row["key"]: row["value"] for row in map(json.loads, lines) if row["key"] != "first"}
        count = 1 + max(number for number, (_, key, value) in enumerate(self.writes) if restored.get(key) == value)
        assert restored == {key: value for _, key, value in self.writes[:count]}
        return self.writes[count][0]


def measure_size(cluster, writer):
    writer.write_until_increment(cluster.nodes[0])
    bytes_before, writes_before = total(cluster, "backup_increment_bytes_total"), len(writer.writes)
    pauses = [writer.write_until_increment(cluster.nodes[0]) for _ in range(3)]

    size = (total(cluster, "backup_increment_bytes_total") - bytes_before) / (len(writer.writes) - writes_before)
    print(f"{size:.0f} bytes for a changed value; at most {max(pauses):.1f} s between increments", flush=True)
    assert size <= 300


def outage_and_loss(options, cleanups):
    storage = Storage(options.keep / "busy-s3", cleanups)
    with started(options.binary, options.keep / "busy", 3) as cluster:
        node, writer = cluster.nodes[0], Writer(cluster)
        begin_chain(cluster, storage)
        measure_size(cluster, writer)

        storage.proxy.is_away = True
        writer.write_for(options.outage_seconds)
        assert "backup_failed" in [it["code"] for it in node.get("/v1/status")["alarms"]]
        storage.proxy.is_away = False
        seconds = writer.write_until_increment(node)
        periods = [(it["from"], it["until"]) for it in node.get("/v1/restore-points")["spans"]]
        print(f"no write was refused; caught up {seconds:.0f} s after the outage; restorable: {periods}", flush=True)

        # The worst moment for the loss is just before an increment.
        writer.write_until_increment(node)
        writer.write_for(saved_until(node) + 58 - time.time())
        lost_at = time.time()
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda each: each.stop(is_killed=True), cluster.nodes))

    with started(options.binary, options.keep / "successor", 1) as cluster:
        storage.configure(cluster.nodes[0])
        cluster.nodes[0].command("restore", "--at", "now", "--promote")
        seconds = lost_at - writer.first_lost_write(cluster.nodes[0])
        print(f"the restored site lacks the last {seconds:.0f} s", flush=True)
        assert seconds <= 90


def increments(options):
    with contextlib.ExitStack() as cleanups, ThreadPoolExecutor() as pool:
        list(pool.map(lambda part: part(options, cleanups), (idle, outage_and_loss)))
