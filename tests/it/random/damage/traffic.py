"""Requests at the intact machines while another one heals. Each is sent once, and none may fail."""
import contextlib
import itertools
import threading

from damage.buckets import Bucket, document, stamp_of
from nodes import parse
from overlap.threads import ensure

PAUSE_SECONDS = 0.1
KEY_COUNT = 8
QUEUE = "traffic-jobs"
# These read the keys that the damage may have hit.
READS = ["/v1/kv/meters?limit=20&values=true", "/v1/kv/meters?limit=20&index=town&equals=Ulm", "/v1/kv/accounts?values=true",
         "/v1/queue/orders", "/v1/files/firmware"]


def buckets():
    """Its own, so that it does not overwrite what the damage has hit."""
    return [Bucket("traffic", KEY_COUNT), Bucket("strong-traffic", KEY_COUNT, kind="strong")]


class Traffic:
    def __init__(self, model, machines):
        self.model, self.machines = model, machines
        self.buckets = [model.buckets[bucket.name] for bucket in buckets()]
        self.values = {}
        self.numbers = itertools.count()
        self.failure = None

    @contextlib.contextmanager
    def running(self):
        """The caller must leave these buckets alone meanwhile."""
        is_over = threading.Event()
        thread = threading.Thread(target=self.run, args=(is_over,), daemon=True)
        for bucket in self.buckets:
            del self.model.buckets[bucket.name]

        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

        if self.failure:
            raise self.failure
        self.model.buckets.update({bucket.name: bucket for bucket in self.buckets})
        for (bucket, key), stamp in self.values.items():
            self.model.acknowledge(bucket, key, stamp)

    def run(self, is_over):
        try:
            while not is_over.wait(PAUSE_SECONDS):
                self.step(next(self.numbers))
        except Exception as failure:
            self.failure = failure

    def step(self, number):
        writer, reader = self.machines[number % 2], self.machines[1 - number % 2]
        bucket = self.buckets[number // 2 % 2]
        key = bucket.key(number // 4 % KEY_COUNT)
        stamp = f"{key}#traffic-{number}"

        send(writer, "PUT", bucket.path(key), document(stamp))
        self.values[bucket, key] = stamp
        found = stamp_of(parse(send(reader, "GET", bucket.path(key))))
        ensure("stale", found == stamp, f"{reader.name} reads {found} after the write of {stamp}")

        send(reader, "GET", READS[number % len(READS)])
        send(writer, "POST", "/v1/app/call", {"class": "Reminder", "id": f"memos-{number % 8:03}", "method": "peek"})

        send(writer, "POST", f"/v1/queue/{QUEUE}", {"number": number})
        for job in parse(send(reader, "POST", f"/v1/queue/{QUEUE}/take"))["jobs"]:
            send(reader, "POST", f"/v1/queue/{QUEUE}/done", {"receipt": job["receipt"]})


def send(node, method, path, body=None):
    answer = node.send(method, path, body)
    ensure("availability", answer.status in (200, 204),
           f"{node.name}: {method} {path} gets {answer.status}: {answer.body[:300]}")
    return answer.body
