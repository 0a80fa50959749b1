"""The devices that call the app, and the mock server that its jobs call."""
import collections
import http.server
import itertools
import json
import random
import threading
import time

from nodes import BROKEN, HOST, Handler, Violation, parse
from overlap.threads import Spans, ensure

# Enough objects that each node owns some, and few enough to call them all during a fault.
OBJECTS = {kind: [f"{kind.lower()}{number}" for number in range(count)]
           for kind, count in [("Account", 12), ("Meter", 4), ("Till", 3), ("Door", 3)]}
# The class that each device calls, and its mean pause in seconds.
DEVICES = [("Account", 1), ("Account", 1), ("Till", 1), ("Door", 3)]
# Above this many ready credits the devices slow down, so that a slow host is not buried.
BACKLOG_MAX = 100
TRANSIENT = BROKEN, 429, 503, 504, 507


class OfficeHandler(Handler):
    def do_POST(self):
        try:
            event = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        except (OSError, ValueError):
            return  # the node was killed while it sent

        with self.server.lock:
            self.server.job_ids[event["id"], event["number"]].add(event["job"])

        self.server.is_open.wait()
        self.answer(200, {})


class Office(http.server.ThreadingHTTPServer):
    """The server of one cluster. Its answers wait while `is_open` is clear."""
    request_queue_size = 128  # all workers may connect at once

    def __init__(self):
        super().__init__((HOST, 0), OfficeHandler)
        self.url = f"http://{HOST}:{self.server_port}"
        self.job_ids = collections.defaultdict(set)
        self.lock = threading.Lock()
        self.is_open = threading.Event()
        self.is_open.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def events(self):
        """The job ids of each pair of object and number."""
        with self.lock:
            return {event: sorted(ids) for event, ids in self.job_ids.items()}

    def close(self):
        self.shutdown()
        self.server_close()


class Workload:
    def __init__(self, cluster, kinds, counts):
        self.cluster, self.threads, self.counts = cluster, cluster.threads, counts
        self.objects = {name: kind for kind in kinds for name in OBJECTS[kind]}
        self.acknowledged = dict.fromkeys(self.objects, 0)  # jobs that each object has issued for devices
        self.cancelled = dict.fromkeys(self.objects, 0)  # of those
        self.lock = threading.Lock()
        self.once_keys = itertools.count()

        self.devices = []
        self.is_stopping = threading.Event()
        self.backlog = 0
        self.no_refusals = Spans()

    def names(self, *kinds):
        return [name for name, kind in self.objects.items() if kind in kinds]

    def start(self, seed):
        for name in self.names("Meter"):
            self.call(name, "start")
        for name in self.names("Door"):
            self.issue(name, ["open"] * 3)

        self.is_stopping.clear()
        self.devices = [self.threads.spawn(self.run_device, kind, pause, random.Random(f"{seed}/{number}"))
                        for number, (kind, pause) in enumerate(DEVICES) if self.names(kind)]

    def stop(self):
        """Each device finishes its call, so that none stays in doubt."""
        self.is_stopping.set()
        self.threads.join(self.devices)

        for name in self.names("Meter"):
            self.call(name, "stop")

    def run_device(self, kind, pause, rng):
        while not self.is_stopping.wait(rng.uniform(0, 2 * pause) * (5 if self.backlog > BACKLOG_MAX else 1)):
            if kind == "Account":
                self.pay(rng, rng.randint(1, 2))
            else:
                self.issue(rng.choice(self.names(kind)), ["one"])

    def pay(self, rng, count):
        accounts = self.names("Account")
        payments = [{"to": rng.choice(accounts), "amount": rng.randint(1, 99)} for _ in range(count)]
        self.issue(rng.choice(accounts), payments)

    def burst(self, rng):
        """The steady load is light. This puts jobs in flight for the step that follows."""
        self.pay(rng, 40)

    def issue(self, name, jobs):
        self.call(name, "issue", jobs)
        with self.lock:
            self.acknowledged[name] += len(jobs)
            self.counts["(acknowledged jobs)"] += len(jobs)

    def call(self, name, method, argument=None):
        """Repeats a call, through any node, until it is acknowledged."""
        once = str(next(self.once_keys))
        self.cluster.persist(lambda: self.try_call(self.cluster.any_node(), name, method, argument, once))

    def try_call(self, node, name, method, argument=None, once=None):
        begin = time.monotonic()
        call = {"kind": self.objects[name], "id": name, "method": method, "argument": argument, "once": once}
        status, body, _ = node.send("POST", "/app/", call)
        if status == 200:
            return

        self.threads.sleep(0)  # a call that the end of the run has broken does not count

        why = f"{name}.{method} through {node.name} gets {status}: {body[:400]}"
        caught = parse(body) if status == 500 else {"status": status}
        self.counts[f"(calls answered {caught.get('status') or 'never'})"] += 1

        # A node that has not heard of a migration yet cannot read the migrated objects.
        ensure("answer", caught.get("status") in TRANSIENT or caught.get("code") == "object_unreadable", why)
        ensure("availability", not self.no_refusals.any_since(begin), f"during a backup, {why}")
        raise Violation(why)
