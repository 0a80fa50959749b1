"""Nodes whose disk, clock and network can fail, and the cluster that the steps share."""
import contextlib
import itertools
import os
import random
import re
import shutil
import subprocess
import threading
from pathlib import Path

from nodes import PATIENCE, Node, parse, require, reserve_ports
from overlap.threads import Breach, Spans

# More than the TTL of the waiting jobs, and less than that of an invite.
CLOCK_ERROR_SECONDS = 7200


def replace_file(path, text):
    """A node must never read half a file."""
    Path(f"{path}.new").write_text(text)
    os.replace(f"{path}.new", path)


class DrillNode(Node):
    def __init__(self, binary, directory, name, ports):
        super().__init__(binary, directory, name, ports)
        self.directory = directory
        self.is_leaving = False
        self.environment["RINGFORT_TEST_CUT_FILE"] = f"{self.data}.drill"
        self.configure("")

    def start(self, *more):
        super().start("--config", f"{self.data}.toml", *more)

    def configure(self, settings):
        replace_file(f"{self.data}.toml", f"app_unsigned = true\n{settings}\n")

    @contextlib.contextmanager
    def drill(self, words):
        replace_file(f"{self.data}.drill", words)
        yield
        replace_file(f"{self.data}.drill", "")

    def run(self, *words):
        """Runs a command once, and leaves its status to the caller."""
        try:
            return subprocess.run([self.binary, *words], env={**self.environment, "RINGFORT_DATA": self.data},
                                  cwd=self.directory, stdin=subprocess.DEVNULL, capture_output=True, text=True,
                                  timeout=3 * PATIENCE)
        except subprocess.TimeoutExpired:
            raise Breach("progress", f"{self.name}: `{' '.join(words)}` hangs") from None

    def try_command(self, *words):
        done = self.run(*words)
        require(done.returncode == 0,
                f"{self.name}: `{' '.join(words)}` ends with {done.returncode}: {done.stderr[-600:]}")
        return done.stdout

    def try_get(self, path):
        status, body, _ = self.send("GET", path)
        require(status == 200, f"{self.name}: GET {path} gets {status}: {body[:400]}")
        return parse(body)

    def members(self):
        return {member["name"]: member["state"] for member in self.try_get("/v1/members")["members"]}

    def discard(self):
        """Keeps only the log and the crash reports."""
        self.kill()
        with contextlib.suppress(OSError):
            shutil.copytree(f"{self.data}/crashes", f"{self.data}.crashes", dirs_exist_ok=True)
        shutil.rmtree(self.data, ignore_errors=True)


class Cluster:
    """Three permanent nodes, and at times a guest that joins and leaves."""

    def __init__(self, binary, directory, threads):
        self.binary, self.directory, self.threads = binary, directory, threads
        self.mark, ports = reserve_ports()
        self.ports = {role: (next(ports), next(ports)) for role in ("n1", "n2", "n3", "guest", "spare")}
        self.created, self.nodes, self.guests = [], [], []

        self.faults = Spans()
        self.outages = Spans()  # a node is down or cut off
        self.power_lock = threading.Lock()  # no guest starts or ends during a power cut
        self.clock_lock = threading.Lock()  # nothing is promised for two wrong clocks
        # Peers notice a correction late. With alternating signs, two successive errors never form a majority.
        self.clock_errors = itertools.cycle([-CLOCK_ERROR_SECONDS, CLOCK_ERROR_SECONDS])

    def create(self, role, suffix=""):
        node = DrillNode(self.binary, self.directory, f"{role}{suffix}", self.ports[role])
        node.token = self.nodes[0].token if self.nodes else None
        self.created.append(node)
        return node

    def found(self):
        node = self.create("n1")
        node.start()
        node.token = node.command("token", "create", "operator", "--scope", "admin").strip()
        self.nodes.append(node)

    def admit(self, node):
        """Lets a node join as a guest."""
        def start():
            invite = re.search(r"--join (\S+)", self.any_node().try_command("invite"))[1]
            with self.power_lock:
                node.start("--join", invite)
                self.guests.append(node)

        self.persist(start)

        # Clients must not use it before it knows their token and the app.
        self.persist(lambda: require(node.try_get("/v1/app")["versions"], f"{node.name} has no app"))

    def keep(self, guest):
        self.guests.remove(guest)
        self.nodes.append(guest)

    def any_node(self):
        """Unseeded, because the number of retries depends on timing anyway."""
        return random.choice([node for node in self.nodes if node.process] or self.nodes)

    def persist(self, attempt):
        """Repeats what may fail during a fault, but must succeed afterwards."""
        return self.threads.until("progress", attempt, self.faults)

    def command(self, *words):
        return self.persist(lambda: self.any_node().try_command(*words))

    @contextlib.contextmanager
    def wrong_clock(self, node):
        with self.clock_lock, node.drill(f"clock={next(self.clock_errors)}"):
            yield

    def require_contact(self):
        for node in self.nodes:
            states = node.members()
            require(all(states.get(other.name) in ("up", "draining") for other in self.nodes),
                    f"{node.name} sees its members as {states}")
            node.try_get("/v1/kv/accounts?limit=1")

    def require_rest(self):
        for node in self.nodes:
            require(node.try_get("/v1/status")["survives"]["machines"], f"{node.name} would survive no failure")
            require(node.try_get("/v1/ring")["at_rest"], f"the ring of {node.name} is not at rest")

    def end(self):
        for node in self.created:
            node.kill()

        # A step may have been about to start a node.
        for thread in self.threads.all:
            thread.join(1)
        for node in self.created:
            node.discard()
        self.mark.close()
