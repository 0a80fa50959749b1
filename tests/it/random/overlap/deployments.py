"""The versions of app.js, and a model of which one must be in force."""
import collections
import itertools
import json
import re
import threading
from pathlib import Path

from nodes import require
from overlap.threads import ensure

VERSIONS_MAX = 5  # the one in force, and the four that a cluster keeps
MANIFEST = """name = "bank"
version = "%(name)s"
objects.Account = { bucket = "accounts", format = %(format)d }
objects.Meter.bucket = "meters"
objects.Till.bucket = "tills"
objects.Door.bucket = "doors"
queues.credits.to = "app:credit"
queues.ticks.to = "app:book"
queues.sales.to = "app:book"
queues.commands = {}
buckets.probes = {}
servers.office.about = "Books ticks and sales"
"""
Version = collections.namedtuple("Version", "name format receipts")


class Deployments:
    def __init__(self, cluster):
        self.cluster = cluster
        self.versions = []  # the one in force, then those that rollbacks reach
        self.revision = 0
        self.numbers = itertools.count(1)
        self.lock = threading.Lock()  # held while the model and the cluster may differ

    def apply(self, state_format, receipts=None):
        """`receipts` names a further queue, into which the accounts of this version put jobs."""
        version = Version(f"1.{next(self.numbers)}", state_format, receipts)
        package = self.pack(version)

        with self.lock:
            self.cluster.command("app", "apply", package)
            self.versions = [version, *self.versions][:VERSIONS_MAX]
            self.await_version()

    def pack(self, version):
        source = Path(self.cluster.directory, f"app-{version.name}")
        source.mkdir()

        manifest = MANIFEST % version._asdict() + (f"queues.{version.receipts} = {{}}\n" if version.receipts else "")
        (source / "app.toml").write_text(manifest)

        code = Path(__file__).with_name("app.js").read_text()
        (source / "app.js").write_text(re.sub(r"(?<=const VERSION = ).*(?=;)", json.dumps(version._asdict()), code))

        self.cluster.any_node().try_command("app", "pack", str(source), "--unsigned", "--output", f"{source}.tar.gz")
        return f"{source}.tar.gz"

    def roll_back(self):
        def request():
            # With the revision, a repeat is refused instead of going back another version.
            status, body, _ = self.cluster.any_node().send("POST", f"/v1/app/rollback?revision={self.revision}")
            require(status in (200, 204, 409, 422), f"a rollback gets {status}: {body[:400]}")
            return status

        with self.lock:
            status = self.cluster.persist(request)
            if len(self.versions) == 1 or self.versions[0].format > self.versions[1].format:
                ensure("rollback", status >= 400, f"a rollback is accepted with the versions {self.versions}")
            else:
                del self.versions[0]
                self.await_version()

    def await_version(self):
        def check():
            for node in self.cluster.nodes:
                revision, name = version_of(node)
                require(name == self.versions[0].name, f"{node.name} runs {name}, not {self.versions[0].name}")
            return revision

        self.revision = self.cluster.threads.until("rollback", check, self.cluster.faults)

    def check(self, node):
        """All versions are good, so none may be rolled back automatically."""
        if not self.lock.acquire(blocking=False):
            return

        try:
            revision, name = version_of(node)
            ensure("rollback", revision < self.revision or name == self.versions[0].name,
                   f"the good version {self.versions[0].name} was rolled back to {name}")
        finally:
            self.lock.release()


def version_of(node):
    app = node.try_get("/v1/app")
    require(app["versions"], f"{node.name} has no app")
    return app["revision"], app["versions"][0]["version"]
