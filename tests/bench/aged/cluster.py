"""A cluster whose data outlasts a run, with a memory cap for each node and a clock that can skip ahead."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import time
from collections import Counter
from pathlib import Path

assigned_ports = set()


def wait_for(what, condition, seconds=3600):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timeout: {what}"
        time.sleep(2)


def free_port():
    """The kernel may offer a port again until its node has started."""
    while True:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
        if port not in assigned_ports:
            assigned_ports.add(port)
            return port


class Client:
    def __init__(self, node):
        self.cluster = node.cluster
        self.connection = http.client.HTTPConnection("127.0.0.1", node.port, timeout=120)
        self.headers = {"Authorization": f"Bearer {node.cluster.state['token']}", "Content-Type": "application/json"}

    def send(self, method, path, body=None, headers=None):
        """The body of a successful response, or else None."""
        try:
            if not self.connection.sock:
                with self.cluster.in_network():
                    self.connection.connect()
            self.connection.request(method, path, body, self.headers | (headers or {}))
            response = self.connection.getresponse()
            self.last = response.read()
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            self.last = repr(error)
            return None
        return self.last if response.status < 300 else None

    def retry(self, method, path, body=None):
        for _ in range(600):
            if self.send(method, path, body) is not None:
                return self.last
            time.sleep(0.5)
        raise RuntimeError(f"{method} {path}: {self.last}")


class Node:
    def __init__(self, cluster, name):
        self.cluster, self.name, self.process = cluster, name, None
        self.port, self.peer_port = cluster.state["ports"].setdefault(name, [free_port(), free_port()])
        self.data = cluster.dir / name
        # A default backup would fall into a measurement. Earlier releases also take this value for `off`.
        self.backup_dir = ""

        groups = Path("/sys/fs/cgroup")
        is_v1 = (groups / "memory/cgroup.procs").exists()
        self.group = (groups / "memory" if is_v1 else groups) / f"ringfort-bench-{self.port}"
        self.limit = self.group / ("memory.limit_in_bytes" if is_v1 else "memory.max")

    def start(self, *flags):
        self.group.mkdir(exist_ok=True)
        self.limit.write_text(str(self.cluster.memory_mib << 20))
        command = ["sh", "-c", f'echo $$ >{self.group}/cgroup.procs && exec "$0" "$@"']

        # A node distrusts a wall clock that moves without the boot clock.
        if self.cluster.ahead > 0:
            command += ["unshare", "--time", f"--boottime={self.cluster.ahead}"]

        command += [self.cluster.binary, "run", "--name", self.name, "--data", self.data, *flags]
        command += ["--listen", f"http://127.0.0.1:{self.port}", "--peer-listen", f"127.0.0.1:{self.peer_port}"]
        environment = os.environ | {"RINGFORT_BACKUP_DIR": self.backup_dir}
        environment["RINGFORT_TEST_CUT_FILE"] = str(self.cluster.dir / "drill")
        if self.cluster.network:
            command += ["--listen", self.site_url()]
        with open(self.cluster.dir / f"{self.name}.log", "a") as log, self.cluster.in_network():
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)

    def site_url(self):
        """Where the other site reaches this node."""
        return f"https://{self.cluster.network.address}:{7480 + int(self.name[1:])}"

    def stop(self, is_killed=False):
        if self.process:
            for pid in self.pids() if is_killed else []:
                os.kill(int(pid), signal.SIGKILL)
            self.process.terminate()
            self.process.wait()
            wait_for("the node's exit", lambda: not self.pids())
            self.group.rmdir()
            self.process = None

    def adopt_index(self):
        """Makes a stopped node accept an index that was copied from another one.

        The index is ahead of the journal, so the next start replaces the journal and records a data loss.
        This keeps the new journal, and undoes the record.
        """
        saved = self.data.with_suffix(".saved")
        shutil.copytree(self.data, saved, ignore=shutil.ignore_patterns("index", "*.sock"))
        self.start()
        self.get("/v1/status")
        self.stop()

        shutil.copy(saved / "journal/marks", self.data / "journal")
        shutil.rmtree(saved / "journal")
        for name in "index", "journal":
            (self.data / name).rename(saved / name)
        shutil.rmtree(self.data)
        saved.rename(self.data)

    def drop_page_cache(self):
        """Cached pages from an earlier start would not count towards the cap."""
        for path in [*self.data.glob("index/**/tables/*"), *self.data.glob("index/chunks/*")]:
            with open(path) as table:
                os.posix_fadvise(table.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def command(self, *words):
        environment = os.environ | {"RINGFORT_DATA": str(self.data)}
        return subprocess.check_output([self.cluster.binary, *words], env=environment, text=True).strip()

    def get(self, path):
        return json.loads(Client(self).retry("GET", path))

    def metric(self, name):
        lines = Client(self).retry("GET", "/metrics").decode().splitlines()
        return next(float(line.split()[-1]) for line in lines if line.startswith(f"ringfort_{name}"))

    def pids(self):
        return (self.group / "cgroup.procs").read_text().split()

    def usage(self):
        """Totals since the start. `read` includes the page cache."""
        total = Counter()
        for pid in self.pids():
            stat = Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1].split()
            lines = (Path(f"/proc/{pid}/io").read_text() + Path(f"/proc/{pid}/status").read_text()).splitlines()
            fields = dict(line.split(":", 1) for line in lines)
            total["processor s"] += (int(stat[11]) + int(stat[12])) / 100
            total["MB read"] += int(fields["rchar"]) / 1e6
            total["MB read from disk"] += int(fields["read_bytes"]) / 1e6
            total["MB written"] += int(fields["write_bytes"]) / 1e6
            total["anonymous MiB"] += int(fields["RssAnon"].split()[0]) / 1024
        return total


class Cluster:
    """Its clock stands still while it is stopped, so a later run finds the same rate of expiry."""

    def __init__(self, binary, directory, memory_mib, nodes=3, network=None):
        self.binary, self.dir, self.memory_mib, self.network = binary, directory, memory_mib, network
        self.saved = directory / "state.json"
        self.is_new = not self.saved.exists()
        self.state = {"ports": {}, "token": "", "round": 0} if self.is_new else json.loads(self.saved.read_text())
        self.ahead = 0 if self.is_new else int(self.state["stopped"] - time.time())
        self.nodes = [Node(self, f"n{number}") for number in range(1, nodes + 1)]

    def in_network(self):
        return self.network.entered() if self.network else contextlib.nullcontext()

    def start(self):
        self.dir.mkdir(parents=True, exist_ok=not self.is_new)
        (self.dir / "drill").write_text(f"clock={self.ahead}")

        if self.is_new:
            first, *others = self.nodes
            first.start()
            Client(first).retry("GET", "/readyz")
            self.state["token"] = first.command("token", "create", "bench", "--scope", "admin")
            for node in others:
                self.join(node)
        else:
            for node in self.nodes:
                node.drop_page_cache()
                node.start()
        self.wait_for_layout(len(self.nodes))

    def join(self, node):
        invitation = self.dir / f"{node.name}.join"
        self.nodes[0].command("invite", "--save", invitation)
        node.start("--join", f"@{invitation}")
        Client(node).retry("GET", "/readyz")

    def wait_for_layout(self, count):
        def is_at_rest(node):
            ring = node.get("/v1/status")["ring"]
            return len(ring["nodes"]) == count and not any(ring[it] for it in ("moving", "behind", "to_merge"))

        wait_for("a layout at rest", lambda: all(map(is_at_rest, self.nodes[:count])))

    def digests(self):
        return {node.get("/v1/convergence")["digest"] for node in self.nodes}

    def usage(self):
        return sum((node.usage() for node in self.nodes if node.process), Counter())

    def stop(self):
        for node in self.nodes:
            node.stop()

    def save(self, resume_at=None):
        self.saved.write_text(json.dumps(self.state | {"stopped": resume_at or time.time() + self.ahead + 1}))
