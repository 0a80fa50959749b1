"""Switches and losses of the primary under paying accounts, between two clusters that are 100 ms apart."""

import asyncio
import collections
import contextlib
import datetime
import http.server
import itertools
import json
import os
import random
import subprocess
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Client, Cluster, free_port, wait_for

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
ONE_WAY_S = 0.05
TIMEOUT_S = 300

# The ids of the jobs that have reported each tick. A timer that fires twice creates two jobs.
job_ids = collections.defaultdict(set)


class Line:
    """Forwards a port for each node, with a delay."""

    def __init__(self):
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def addresses(self, cluster):
        words = []
        for node in cluster.nodes:
            port = free_port()
            server = asyncio.start_server(lambda *ends, node=node: self.relay(node, *ends), "127.0.0.1", port)
            asyncio.run_coroutine_threadsafe(server, self.loop).result()
            words += ["--address", f"http://127.0.0.1:{port}"]
        return words

    async def relay(self, node, reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", node.port)
            await asyncio.gather(self.carry(reader, far_writer), self.carry(far_reader, writer))

    async def carry(self, reader, writer):
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 20):
                self.loop.call_later(ONE_WAY_S, writer.write, data)
        await asyncio.sleep(2 * ONE_WAY_S)
        writer.close()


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


def view(site):
    client = Client(site.nodes[0])
    return json.loads(client.send("GET", "/v1/standby") or "{}")


def seconds_of(timestamp):
    return datetime.datetime.fromisoformat(timestamp).timestamp()


def wait_until_followed(standby):
    began = time.time()

    def has_followed():
        pair = view(standby)
        return pair.get("role") == "standby" and pair["followed_until"] and seconds_of(pair["followed_until"]) > began

    wait_for("the standby", has_followed, TIMEOUT_S)
    standby.wait_for_layout(len(standby.nodes))


def deploy(primary, office_url):
    source = primary.dir / "app"
    source.mkdir()
    (source / "app.toml").write_text(MANIFEST)
    (source / "app.js").write_text(APP.read_text())

    node = primary.nodes[0]
    node.command("app", "pack", source, "--unsigned", "--output", f"{source}.tar.gz")
    node.command("app", "apply", f"{source}.tar.gz")
    Client(node).retry("PUT", "/v1/app/servers/office", json.dumps({"url": office_url}))


def switch_often(sites, devices, count):
    gaps = []
    with devices.running():
        for _ in range(count):
            time.sleep(random.uniform(0, 5))
            first_probe = len(devices.probes) - 1
            sites[1].nodes[0].command("standby", "switch")
            sites.reverse()
            wait_until_followed(sites[1])
            times = [at for _, at in devices.probes[max(first_probe, 0) :]]
            gaps.append(max(later - earlier for earlier, later in itertools.pairwise(times)))

    devices.check_probes(0, time.time())
    assert sum(state["issued"] for state in devices.states("accounts", ACCOUNTS)) == devices.payment_count
    assert all(len(ids) == 1 for ids in job_ids.values()), job_ids
    print(f"{count} switches: {devices.payment_count} payments and {len(job_ids)} timers, each once;", end=" ")
    print(f"longest gap between writes: median {sorted(gaps)[count // 2]:.1f} s, most {max(gaps):.1f} s", flush=True)


def lose_often(sites, devices, count):
    lags, delays = [], []
    with devices.running():
        for _ in range(count):
            began = time.time()
            time.sleep(random.uniform(5, 15))
            lost, standby = sites
            with ThreadPoolExecutor() as pool:
                killed = time.time()
                list(pool.map(lambda node: node.stop(is_killed=True), lost.nodes))

            promoted = time.time()
            moment = seconds_of(json.loads(standby.nodes[0].command("standby", "promote", "--json"))["taken_over_at"])
            devices.call("Account", ACCOUNTS[0], "touch")
            delays.append(time.time() - promoted)
            lags.append(killed - moment)
            devices.check_probes(began, moment)

            sites.reverse()
            rejoin(lost)

    print(f"{count} losses: exact sums; lost at most {max(lags):.1f} s;", end=" ")
    print(f"the app served at most {max(delays):.1f} s after `promote`", flush=True)


def rejoin(site):
    def is_accepted():
        with contextlib.suppress(subprocess.CalledProcessError):
            return view(site).get("role") == "former" and site.nodes[0].command("standby", "rejoin")

    for node in site.nodes:
        node.start()
    wait_for("the rejoin", is_accepted, TIMEOUT_S)
    wait_until_followed(site)
    site.nodes[0].command("standby", "unsent", "--drop")


def takeovers(options):
    os.environ["RINGFORT_APP_UNSIGNED"] = "true"
    office = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Office)
    threading.Thread(target=office.serve_forever, daemon=True).start()

    sites = [Cluster(options.binary, options.keep / name, options.memory_mib) for name in ("north", "south")]
    with contextlib.ExitStack() as cleanups:
        for site in sites:
            cleanups.callback(site.stop)
            site.start()
        north, south = sites
        deploy(north, f"http://127.0.0.1:{office.server_port}")

        line = Line()
        invite = north.nodes[0].command("standby", "invite", *line.addresses(north))
        south.nodes[0].command(*invite.split()[1:], *line.addresses(south))
        south.state["token"] = north.state["token"]
        wait_until_followed(south)

        devices = Devices(sites)
        for name in ACCOUNTS:
            devices.call("Account", name, "touch")
        switch_often(sites, devices, options.takeovers)
        lose_often(sites, devices, options.takeovers)
