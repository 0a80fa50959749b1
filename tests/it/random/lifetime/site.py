"""Three nodes that were installed with the old release, and whose clocks age together."""
import json
import re
import shutil
import ssl
import subprocess
import time
from pathlib import Path

from nodes import require
from overlap.cluster import Cluster, DrillNode, replace_file
from overlap.threads import ensure

TLS_HOST = "127.0.0.2"
DAY_SECONDS = 86_400


class SiteNode(DrillNode):
    def start(self, *more):
        super().start("--listen", f"https://{TLS_HOST}:{self.port}", *more)

    def restore(self, file):
        """Without a timeout, because its duration grows with the site."""
        environment = {**self.environment, "RINGFORT_DATA": self.data}
        subprocess.run([self.binary, "restore", file, "--promote"], env=environment, stdin=subprocess.DEVNULL, check=True)

    def stored_keys(self):
        return float(re.search(r"^ringfort_stored_keys\S* (\S+)", self.ask("GET", "/metrics").body.decode(), re.M)[1])

    def certificate_period(self):
        pem = ssl.get_server_certificate((TLS_HOST, self.port), timeout=30)
        dates = subprocess.run(["openssl", "x509", "-noout", "-dates"], input=pem, capture_output=True, text=True,
                               check=True).stdout
        return [ssl.cert_time_to_seconds(line.split("=")[1]) for line in dates.splitlines()]


class Site(Cluster):
    def __init__(self, binary, directory, threads):
        super().__init__(binary, directory, threads)
        self.age_days = 0

    def create(self, role, suffix=""):
        node = SiteNode(self.binary, self.directory, f"{role}{suffix}", self.ports[role])
        node.token = self.nodes[0].token if self.nodes else None
        node.configure(f'update_keys = "{self.directory}/release.pub"')
        self.created.append(node)
        self.set_age(self.age_days)
        return node

    def set_age(self, days):
        self.age_days = days
        for node in self.created:
            replace_file(f"{node.data}.drill", f"age={days * DAY_SECONDS}")

    def save(self, directory):
        """Copies the stopped nodes, so that a later run need not fill them."""
        for node in self.nodes:
            node.process.terminate()
            node.process.wait()
            node.process = None

        for node in self.nodes:
            shutil.copytree(node.data, directory / node.name, ignore=shutil.ignore_patterns("*.sock"))
        (directory / "site.json").write_text(json.dumps({"token": self.nodes[0].token, "ports": self.ports}))

    def load(self, directory):
        saved = json.loads((directory / "site.json").read_text())
        self.ports = saved["ports"]

        for role in "n1", "n2", "n3":
            node = self.create(role)
            node.token = saved["token"]
            shutil.copytree(directory / role, node.data)
            self.nodes.append(node)

    def start(self):
        self.threads.join([self.threads.spawn(node.start) for node in self.nodes])
        self.persist(self.require_contact)

    def replace(self, lost):
        """The machine is destroyed, and one with the new program takes its place."""
        with self.faults.during(), self.outages.during():
            self.nodes.remove(lost)
            lost.discard()

            line = self.command("replace", lost.name, "--gone-for-good")
            new = self.create("spare")
            new.start("--join", re.search(r"--join (\S+)", line)[1])
            self.wait("the copy to the new machine", lambda: self.has_settled(new), minutes=60)
            self.nodes.append(new)

    def has_settled(self, node):
        status, body, _ = node.send("GET", "/v1/status")
        return status == 200 and json.loads(body)["survives"]["machines"] and node.get("/v1/ring")["at_rest"]

    def wait(self, what, condition, minutes):
        """For work whose duration grows with the site."""
        deadline = time.monotonic() + 60 * minutes
        while not condition():
            ensure("progress", time.monotonic() < deadline, f"{what} has not ended after {minutes} minutes")
            self.threads.sleep(2)

    def alarms(self):
        return {alarm["code"]: alarm for node in self.nodes for alarm in node.get("/v1/status")["alarms"]}

    def require_valid_certificates(self):
        now = time.time() + self.age_days * DAY_SECONDS
        for node in self.nodes:
            begins, ends = node.certificate_period()
            require(begins <= now < ends, f"the certificate of {node.name} is not valid on day {self.age_days}")

    def backups(self):
        """Oldest first."""
        return sorted(Path(self.directory, "backups").glob("*.backup.gz"), key=lambda path: path.name.split("-")[-1])
