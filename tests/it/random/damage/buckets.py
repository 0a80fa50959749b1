"""Each kind of bucket: how to create it, write and delete a key, and read a value in the form of the model.

Every write stores a stamp, `KEY#SERIAL`, and no two buckets have a key in common. So a value shows where it belongs.
"""
import base64
import hashlib
import json
import random
import uuid
import zlib
from pathlib import Path

from damage.site import problem_code
from nodes import BROKEN, Violation, parse, require
from overlap.threads import Breach, ensure

TOWNS = "Bonn", "Graz", "Ulm"
UNREADABLE = "unreadable"  # in place of a value: the read has failed with an error that names damage


class Unreadable(Violation):
    """A request has failed because of damage. An admin can act on that."""


def town(stamp):
    return TOWNS[zlib.crc32(stamp.encode()) % len(TOWNS)]


def document(stamp):
    """The filler does not compress, so that a table has many blocks."""
    return {"stamp": stamp, "town": town(stamp), "filler": hashlib.sha512(stamp.encode()).hexdigest()}


def stamp_of(value):
    """Anything but a whole document stays as it is, and then matches no value of the model."""
    is_whole = isinstance(value, dict) and value == document(str(value.get("stamp")))
    return value["stamp"] if is_whole else json.dumps(value)


def once():
    return {"Idempotency-Key": str(uuid.uuid4())}


def fetch(node, path, expect=(200,)):
    """A GET whose failure a later try may make up for."""
    answer = node.send("GET", path)
    if answer.status in expect:
        return answer

    failure = f"{node.name}: GET {path} gets {answer.status}: {answer.body[:300]}"
    require(problem_code(answer) != "corrupt", failure, Unreadable)
    ensure("answer", answer.status in (BROKEN, 503, 504), failure)
    raise Violation(failure)


class Bucket:
    """Values of which the last write wins, or linearizable ones."""
    has_index = True
    has_local_reads = True

    def __init__(self, name, key_count=12, **options):
        self.name, self.key_count, self.options = name, key_count, options
        self.kind = options.get("kind", "lww")
        self.has_local_reads &= self.kind != "strong"

    def key(self, number):
        prefix = f"device-{number % 3}/" if self.options.get("partition_by") else ""
        return f"{prefix}{self.name}-{number:03}"

    def path(self, key):
        return f"/v1/kv/{self.name}/{key}"

    def create(self, node):
        node.ask("PUT", f"/v1/buckets/{self.name}", self.options)
        self.complete(node)

    def complete(self, node):
        """Adds what the bucket has besides its definition."""
        if self.has_index:
            node.ask("PUT", f"/v1/buckets/{self.name}/indexes/town", {"field": "/town", "type": "text"})

    def write(self, node, key, stamp, previous, rng):
        """Returns the key's new value."""
        node.ask("PUT", self.path(key), document(stamp), once())
        return stamp

    def delete(self, node, key, previous):
        """Returns the key's new value."""
        node.ask("DELETE", self.path(key), headers=once())

    def read(self, node, key, query=""):
        answer = fetch(node, self.path(key) + query, (200, 300, 404))
        return None if answer.status == 404 else self.decode(answer.status, parse(answer.body))

    def decode(self, status, body):
        return stamp_of(body)

    def listed(self, node, query=""):
        page = parse(fetch(node, f"/v1/kv/{self.name}?limit=1000{query}").body)
        require(page["next"] is None, f"the list of `{self.name}` does not end")
        return {row["key"] for row in page["keys"]}

    def towns(self, value):
        """The terms under which the index must find a value."""
        return {town(value)}


class Siblings(Bucket):
    """A value is a sorted tuple of stamps."""

    def write(self, node, key, stamp, previous, rng):
        is_concurrent = rng.random() < 0.4
        node.ask("PUT", self.path(key), document(stamp), once() | ({"Ringfort-Context": "none"} if is_concurrent else {}))
        return tuple(sorted([stamp, *(previous or ())])) if is_concurrent else (stamp,)

    def decode(self, status, body):
        values = [parse(base64.b64decode(it["value_b64"])) for it in body["siblings"]] if status == 300 else [body]
        return tuple(sorted(map(stamp_of, values)))

    def towns(self, value):
        return set(map(town, value))


class Map(Bucket):
    """A value is a stamp and a count of the writes."""

    def write(self, node, key, stamp, previous, rng):
        patch = {"stamp": {"set": stamp}, "town": {"set": town(stamp)}, "writes": {"add": 1}}
        node.ask("PATCH", self.path(key), patch, once())
        return stamp, previous[1] + 1 if previous else 1

    def decode(self, status, body):
        return body.get("stamp"), body.get("writes")

    def towns(self, value):
        return {town(value[0])}


class StrongField(Bucket):
    """A map whose only field is strong, and so is stored in a hidden bucket."""
    has_index = has_local_reads = False

    def write(self, node, key, stamp, previous, rng):
        node.ask("PATCH", self.path(key), {"stamp": {"set": stamp}}, once())
        return stamp

    def decode(self, status, body):
        return body.get("stamp")

    def listed(self, node, query=""):
        """None, because a record that has only strong fields is not listed."""


class Register(Bucket):
    has_index = has_local_reads = False

    def __init__(self, name, **options):
        super().__init__(name, 5, **options)
        self.fences = {}
        self.sessions = []

    def path(self, key):
        return f"/v1/register/{self.name}/{key}"

    def take(self, node, key):
        answer = self.try_take(node, key)
        if answer.status != 200:
            # A loss can take the session with it, or the end of an earlier hold.
            self.sessions.pop()
            node.ask("POST", f"{self.path(key)}/free")
            answer = self.try_take(node, key, expect=(200,))

        fence, earlier = int(answer.headers["Ringfort-Fence"]), self.fences.get(key, 0)
        ensure("fence", fence > earlier, f"{key} gets the fence {fence} after {earlier}")
        self.fences[key] = fence
        return {"Ringfort-Fence": fence, "If-Match": answer.headers["ETag"]}

    def try_take(self, node, key, expect=(200, 409)):
        # Several in advance, because a new session can take ten seconds after a restart.
        if not self.sessions:
            self.sessions = [parse(node.ask("PUT", f"/v1/programs/gate-{uuid.uuid4()}", {"patience": "1h"}).body)["life"]
                             for _ in range(4)]
        return node.ask("POST", f"{self.path(key)}?as={self.sessions[-1]}", expect=expect)

    def create(self, node):
        super().create(node)
        self.fences.clear()

    def write(self, node, key, stamp, previous, rng):
        hold = self.take(node, key)
        node.ask("PUT", self.path(key), document(stamp), hold)
        self.release(node, key, hold)
        return stamp

    def delete(self, node, key, previous):
        self.release(node, key, self.take(node, key), "?state=drop")

    def release(self, node, key, hold, query=""):
        node.ask("DELETE", self.path(key) + query, headers={"Ringfort-Fence": hold["Ringfort-Fence"]}, if_done=(409,))

    def read(self, node, key, query=""):
        answer = fetch(node, f"{self.path(key)}/state", (200, 404))
        return None if answer.status == 404 else stamp_of(parse(answer.body))

    def listed(self, node, query=""):
        page = parse(fetch(node, f"/v1/kv/{self.name}?limit=1000&values=true").body)
        return {row["key"] for row in page["keys"] if "state" in row["value"]}


class Queue(Bucket):
    """A key is a group, and its value is the tuple of its jobs' stamps. A delete finishes the first job."""
    has_index = has_local_reads = False

    def write(self, node, key, stamp, previous, rng):
        node.ask("POST", f"/v1/queue/{self.name}?group={key}", document(stamp), once())
        return *(previous or ()), stamp

    def delete(self, node, key, previous):
        jobs = self.take(node, f"&group={key}&wait=20s")
        ensure("stranded", jobs, f"the group {key} hands out none of {previous}")
        return self.finish(node, jobs[0], previous)

    def take(self, node, query):
        return parse(node.ask("POST", f"/v1/queue/{self.name}/take?lease=5s{query}").body)["jobs"]

    def finish(self, node, job, waiting):
        stamp = stamp_of(job["value"])
        if not waiting or stamp != waiting[0]:
            raise Breach("returned", f"the group {job['group']} hands out {stamp}, but its jobs are {waiting}")

        node.ask("POST", f"/v1/queue/{self.name}/done", {"receipt": job["receipt"]})
        return waiting[1:] or None

    def read(self, node, key, query=""):
        jobs = parse(fetch(node, f"/v1/queue/{self.name}/jobs?group={key}").body)["jobs"]
        return tuple(stamp_of(job["value"]) for job in jobs) or None

    def listed(self, node, query=""):
        page = parse(fetch(node, f"/v1/kv/{self.name}?limit=1000&values=true").body)
        return {row["key"] for row in page["keys"] if row["value"].get("jobs")}


class Files(Bucket):
    has_index = has_local_reads = False
    # Each chunk of 64 KiB names its file, so that `exposure` can tell whose bytes were hit.
    PIECE_BYTES = 4096

    def path(self, key):
        return f"/v1/files/{self.name}/{key}"

    def content(self, stamp):
        rng = random.Random(stamp)
        head = f"{stamp}\n".encode()
        return b"".join(head + rng.randbytes(self.PIECE_BYTES - len(head)) for _ in range(rng.choice([1, 20, 40])))

    def write(self, node, key, stamp, previous, rng):
        node.ask("PUT", self.path(key), self.content(stamp))
        return stamp

    def read(self, node, key, query=""):
        answer = node.send("GET", self.path(key))
        if answer.status == BROKEN and b"IncompleteRead" in answer.body:
            raise Unreadable(f"{node.name}: the download of {key} ends early")
        if answer.status != 200:
            answer = fetch(node, self.path(key), (200, 404))
        if answer.status == 404:
            return None

        stamp = answer.body.partition(b"\n")[0].decode(errors="replace")
        return stamp if answer.body == self.content(stamp) else f"{len(answer.body)} other bytes"

    def listed(self, node, query=""):
        return {row["key"] for row in parse(fetch(node, f"/v1/files/{self.name}?limit=1000").body)["files"]}


class Reminders(Bucket):
    """The app's objects. A value is a stamp, and how often its timer has fired."""
    has_index = has_local_reads = False
    MANIFEST = 'name = "reminders"\nversion = "1.0.0"\nobjects.Reminder.bucket = "{}"\n'

    def __init__(self, name, due):
        super().__init__(name, 8, kind="strong")
        self.due = due

    def create(self, node):
        self.complete(node)

    def complete(self, node):
        source = Path(node.directory, "app")
        if not source.exists():
            source.mkdir()
            (source / "app.toml").write_text(self.MANIFEST.format(self.name))
            (source / "app.js").write_text(Path(__file__).with_name("app.js").read_text())
            node.try_command("app", "pack", str(source), "--unsigned", "--output", f"{source}.tar.gz")
        node.command("app", "apply", f"{source}.tar.gz")

    def call(self, node, key, method, argument=None):
        node.ask("POST", "/v1/app/call", {"class": "Reminder", "id": key, "method": method, "argument": argument})

    def write(self, node, key, stamp, previous, rng):
        self.call(node, key, "set", {"stamp": stamp, "at": int(self.due * 1000)})
        return stamp, 0

    def delete(self, node, key, previous):
        self.call(node, key, "remove")

    def decode(self, status, body):
        return body["state"] and (body["state"]["stamp"], body["state"]["rings"])

    def listed(self, node, query=""):
        page = parse(fetch(node, f"/v1/kv/{self.name}?limit=1000&values=true").body)
        return {row["key"] for row in page["keys"] if row["value"]["state"]}


def of_every_kind(timers_due):
    """No name is a word that the control log has for another reason."""
    return [
        Bucket("meters", 150),
        Bucket("readings", partition_by="prefix"),
        Bucket("accounts", kind="strong"),
        Siblings("baskets", kind="siblings"),
        Map("visitors", kind="map"),
        StrongField("wallets", 5, kind="map", fields={"stamp": "strong"}),
        Register("gateways", kind="register"),
        Queue("orders", 6, kind="queue"),
        Files("firmware", 4, kind="file"),
        Reminders("memos", timers_due),
    ]
