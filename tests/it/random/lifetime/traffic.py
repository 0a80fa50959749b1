"""Devices that send each request once, to one node, and note what was acknowledged."""
import itertools
import random
import threading
import time

from nodes import parse
from overlap.threads import ensure

KEYS_PER_DEVICE = 200
# Half of a step of the clock, so each step expires all of them.
RECENT_TTL = "10d"


class Traffic:
    def __init__(self, site):
        self.site, self.threads = site, site.threads
        self.sent = 0
        self.failures = []
        self.bounds = {}  # for each path, the last acknowledged value and the last attempted one
        self.is_stopping = threading.Event()
        self.devices = []

    def start(self):
        node = self.site.nodes[0]
        node.ask("PUT", "/v1/buckets/recent", {"kind": "lww", "ttl": RECENT_TTL})
        for name, kind in ("settings", "lww"), ("counters", "strong"), ("images", "file"):
            node.ask("PUT", f"/v1/buckets/{name}", {"kind": kind})
        for node in self.site.nodes:
            self.site.persist(lambda: node.try_get("/v1/files/images"))

        # Each with its pause in seconds.
        devices = [(self.report, 0.1)] * 3 + [(self.read, 0.1), (self.set_value, 0.2), (self.count, 0.2), (self.upload, 5)]
        self.devices = [self.threads.spawn(self.run_device, *device) for device in devices]

    def stop(self):
        self.is_stopping.set()
        self.threads.join(self.devices)

    def run_device(self, request, pause):
        for number in itertools.count(1):
            if self.is_stopping.wait(pause) or self.threads.stopped.is_set():
                return
            request(number)

    def send(self, method, path, body=None):
        node = self.site.any_node()
        status, response, _ = node.send(method, path, body)
        self.sent += 1
        if status != 200:
            self.failures.append(f"{time.strftime('%X', time.gmtime())} {node.name}: {method} {path}: {status} {response[:300]}")
        return status == 200

    def report(self, _number):
        self.send("PUT", f"/v1/kv/recent/{random.getrandbits(64):016x}", {"wh": random.getrandbits(20)})

    def read(self, _number):
        self.send("GET", f"/v1/kv/readings?prefix=m{random.randrange(100):06}/&limit=20")

    def set_value(self, number):
        self.overwrite(f"/v1/kv/settings/{number % KEYS_PER_DEVICE}", number)

    def count(self, number):
        self.overwrite(f"/v1/kv/counters/{number % KEYS_PER_DEVICE}", number)

    def upload(self, number):
        self.send("PUT", f"/v1/files/images/{number % 5}", random.randbytes(1_000_000))

    def overwrite(self, path, number):
        acknowledged, _ = self.bounds.get(path, (None, None))
        self.bounds[path] = number if self.send("PUT", path, {"number": number}) else acknowledged, number

    def check(self, node):
        """Needs the devices stopped."""
        for path, (acknowledged, attempted) in self.bounds.items():
            if acknowledged is not None:
                stored = parse(node.ask("GET", path).body)["number"]
                ensure("conservation", acknowledged <= stored <= attempted,
                       f"{node.name}: {path} is {stored}, but {acknowledged} was acknowledged")
