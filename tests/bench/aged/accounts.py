"""The paying accounts: an app whose sums must stay exact, and devices that use whichever site serves."""

import collections
import contextlib
import http.server
import itertools
import json
import random
import tempfile
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Client, wait_for

APP = Path(__file__).parents[2] / "it/random/overlap/app.js"
MANIFEST = """name = "bank"
version = "1"
objects.Account.bucket = "accounts"
objects.Meter.bucket = "meters"
objects.Till.bucket = "tills"
objects.Door.bucket = "doors"
queues.credits.to = "app:credit"
queues.ticks.to = "app:book"
buckets.probes = {}
servers.office.about = "Books ticks"
"""
ACCOUNTS = [f"account{number}" for number in range(12)]
METERS = [f"meter{number}" for number in range(4)]
OPENING_BALANCE = 1000  # as in app.js
OFFICE_PORT = 8080
TIMEOUT_S = 300

# The ids of the jobs that have reported each tick. A timer that fires twice creates two jobs.
job_ids = collections.defaultdict(set)


class Office(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with contextlib.suppress(OSError, ValueError):
            tick = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            job_ids[tick["id"], tick["number"]].add(tick["job"])
            self.send_response_only(204)
            self.end_headers()

    def log_message(self, *_):
        pass


class Devices:
    """Sends each request to the nodes of both sites in turn, until one accepts it."""

    def __init__(self, sites):
        self.nodes = [node for site in sites for node in site.nodes]
        self.payment_count, self.lock = 0, threading.Lock()
        self.probes = []  # the number of each probe, and when it was acknowledged

    def send(self, method, path, body=None):
        deadline = time.monotonic() + TIMEOUT_S
        for node in itertools.cycle(random.sample(self.nodes, len(self.nodes))):
            client = Client(node)
            with contextlib.closing(client.connection):
                if client.send(method, path, body) is not None:
                    return client.last
            assert time.monotonic() < deadline, f"{method} {path}: {client.last}"
            time.sleep(0.02)

    def call(self, kind, name, method, argument=None):
        call = {"kind": kind, "id": name, "method": method, "argument": argument, "once": str(uuid.uuid4())}
        self.send("POST", "/app/", json.dumps(call))

    def states(self, bucket, names):
        return [json.loads(self.send("GET", f"/v1/kv/{bucket}/{name}"))["state"] for name in names]

    def pay(self):
        payment = {"to": random.choice(ACCOUNTS), "amount": random.randint(1, 99)}
        self.call("Account", random.choice(ACCOUNTS), "issue", [payment])
        with self.lock:
            self.payment_count += 1

    def probe(self):
        """Writes two keys, and deletes one of them."""
        number = len(self.probes)
        self.send("PUT", f"/v1/kv/probes/kept{number}", "1")
        self.send("PUT", f"/v1/kv/probes/gone{number}", "1")
        self.send("DELETE", f"/v1/kv/probes/gone{number}")
        self.probes.append((number, time.time()))

    def check_probes(self, since, until):
        for number in [number for number, at in self.probes if since < at < until]:
            listed = [self.send("GET", f"/v1/kv/probes?prefix={kind}{number}&limit=1") for kind in ("kept", "gone")]
            kept, gone = ([key["key"] for key in json.loads(page)["keys"]] for page in listed)
            assert kept == [f"kept{number}"] and gone != [f"gone{number}"], f"probe {number}: {kept}, {gone}"

    @contextlib.contextmanager
    def running(self):
        ended = threading.Event()

        def repeat(request):
            while not ended.wait(0.2):
                request()

        for name in ACCOUNTS:
            self.call("Account", name, "touch")
        for name in METERS:
            self.call("Meter", name, "start")
        with ThreadPoolExecutor() as pool:
            results = pool.map(repeat, [self.pay, self.pay, self.probe])
            try:
                yield
            finally:
                ended.set()
            list(results)

        ticks = [state["issued"] for state in self.states("meters", METERS)]
        wait_for("each timer", lambda: all(self.has_ticked(ticks)), TIMEOUT_S)
        for name in METERS:
            self.call("Meter", name, "stop")
        wait_for("exact sums", self.is_settled, TIMEOUT_S)

    def has_ticked(self, ticks):
        return [state["issued"] > before for state, before in zip(self.states("meters", METERS), ticks, strict=True)]

    def is_settled(self):
        accounts, meters = self.states("accounts", ACCOUNTS), self.states("meters", METERS)
        balance, issued, done = (sum(state[field] for state in accounts) for field in ("balance1", "issued", "done"))
        are_ticks_booked = all(state["done"] == state["issued"] for state in meters)
        return balance == OPENING_BALANCE * len(ACCOUNTS) and issued == done and are_ticks_booked


def start_office(network):
    with network.entered():
        office = http.server.ThreadingHTTPServer(("127.0.0.1", OFFICE_PORT), Office)
    threading.Thread(target=office.serve_forever, daemon=True).start()


def deploy(primary):
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory) / "app"
        source.mkdir()
        (source / "app.toml").write_text(MANIFEST)
        (source / "app.js").write_text(APP.read_text())

        node = primary.nodes[0]
        node.command("app", "pack", source, "--unsigned", "--output", f"{source}.tar.gz")
        node.command("app", "apply", f"{source}.tar.gz")
    Client(node).retry("PUT", "/v1/app/servers/office", json.dumps({"url": f"http://127.0.0.1:{OFFICE_PORT}"}))
