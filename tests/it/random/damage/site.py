"""The nodes of a site, their clock, and waits with a deadline."""
import contextlib
import email.utils
import itertools
import json
import shutil
import subprocess
import time
import uuid

from nodes import BadAnswer, Violation, require, reserve_ports
from overlap.cluster import DrillNode, replace_file
from overlap.threads import Breach, ensure

DAY_SECONDS = 86_400
POLL_SECONDS = 0.05


class Machine(DrillNode):
    def __init__(self, host, name):
        super().__init__(host.binary, host.directory, name, (next(host.ports), next(host.ports)))
        self.environment["RINGFORT_TEST_CUT_FILE"] = host.drill_file
        self.timeout = host.timeout

    def launch(self, *more):
        super().launch("--config", f"{self.data}.toml", *more)

    def stop(self):
        """An orderly stop, which puts the journal's content into the tables."""
        if self.process:
            self.process.terminate()
            try:
                self.process.wait(self.timeout)
            except subprocess.TimeoutExpired:
                raise Breach("progress", f"{self.name} does not stop") from None
        self.kill()

    def exit_status(self):
        """None while it runs, and after a stop or a kill."""
        return self.process and self.process.poll()

    def is_ready(self):
        return self.send("GET", "/readyz").status == 200

    def is_in_rescue(self):
        return problem_code(self.send("GET", "/v1/status")) == "rescue"

    def last_error(self):
        """The message with which it has refused to start, for the text of a violation."""
        with open(self.log, errors="replace") as log:
            errors = [line.strip() for line in log if line.startswith("ringfort:")]
        return "".join(errors[-1:])[:500]

    def document(self, *words):
        """The output of a command with --json. Commands use the control socket, so they work without a token."""
        return json.loads(self.try_command(*words, "--json"))

    def wipe(self):
        self.kill()
        shutil.rmtree(self.data)


def problem_code(answer):
    with contextlib.suppress(ValueError, KeyError, TypeError):
        return json.loads(answer.body)["code"]
    return None


class Host:
    """All machines of a round, also those of restored sites. They share one clock."""

    def __init__(self, binary, directory, timeout):
        self.binary, self.directory, self.timeout = binary, directory, timeout
        self.mark, self.ports = reserve_ports()
        self.drill_file = f"{directory}/drill"
        self.machines = []
        self.numbers = itertools.count(1)
        self.age_seconds = 0
        self.drill()

    def create(self):
        machine = Machine(self, f"n{next(self.numbers)}")
        self.machines.append(machine)
        return machine

    def drill(self, words=""):
        replace_file(self.drill_file, f"age={self.age_seconds} {words}")

    def let_days_pass(self, days):
        self.age_seconds += days * DAY_SECONDS
        self.drill()

        def require_new_time():
            for machine in self.machines:
                if date := machine.send("GET", "/healthz").headers.get("Date"):
                    behind = self.now() - email.utils.parsedate_to_datetime(date).timestamp()
                    require(behind < DAY_SECONDS / 2, f"the clock of {machine.name} has not moved")

        self.wait_for("progress", require_new_time)

    def now(self):
        return time.time() + self.age_seconds

    def wait_for(self, kind, check):
        """Repeats a check until its `require`s hold. At the timeout, the last failure is a violation of this kind."""
        deadline = time.monotonic() + self.timeout
        for attempt in itertools.count(1):
            try:
                return check()
            except BadAnswer:
                raise
            except Violation as violation:
                ensure(kind, time.monotonic() < deadline, f"still after {self.timeout} s: {violation}")
            time.sleep(POLL_SECONDS * min(attempt, 6))

    def end(self):
        for machine in self.machines:
            machine.kill()
        self.mark.close()


class Site:
    """One cluster. `machines` are its members, running or not."""

    def __init__(self, host, size, environment=()):
        self.host, self.environment = host, dict(environment)
        self.machines = []
        self.token = None

        first = self.create()
        self.machines.append(first)
        self.start(first)
        self.create_token()

        for _ in range(size - 1):
            self.add()
        self.await_rest()

    def create(self):
        machine = self.host.create()
        machine.environment.update(self.environment)
        machine.token = self.token
        return machine

    def create_token(self):
        name = f"operator-{uuid.uuid4()}"
        self.use_token(self.command("token", "create", name, "--scope", "admin").strip())

    def use_token(self, token):
        self.token = token
        for machine in self.machines:
            machine.token = token

    def add(self, invite=None):
        invite = invite or self.running()[0].invite()
        machine = self.create()
        machine.launch("--join", invite)
        self.await_ready(machine)
        self.machines.append(machine)
        return machine

    def running(self):
        return [machine for machine in self.machines if machine.process and machine.exit_status() is None]

    def others(self, *machines):
        return [machine for machine in self.machines if machine not in machines]

    def command(self, *words):
        """Repeats a command while its exit status says "try again later"."""
        return self.running()[0].command(*words)

    def start(self, *machines):
        """Starts machines that have no damage. They start together, because a member serves only after reaching a peer."""
        for machine in machines:
            machine.launch()
        for machine in machines:
            self.await_ready(machine)

    def await_ready(self, machine):
        def require_ready():
            status = machine.exit_status()
            ensure("start", status is None, f"{machine.name} exits with {status}: {status and machine.last_error()}")
            require(machine.is_ready(), f"{machine.name} is not ready")

        self.host.wait_for("start", require_ready)

    def require_rest(self):
        """All members serve, know each other, and hold the data that they own."""
        for machine in self.machines:
            members = machine.try_get("/v1/members")["members"]
            states = {member["name"]: (member["state"], member["serving"]) for member in members}
            require(states == {other.name: ("up", "yes") for other in self.machines}, f"{machine.name} sees {states}")
            require(machine.try_get("/v1/ring")["at_rest"], f"the ring of {machine.name} is not at rest")

            status = machine.try_get("/v1/status")
            require(status["control"]["leader"], f"{machine.name} knows no leader")
            if len(self.machines) >= 3:
                require(status["survives"]["machines"], f"{machine.name} would survive no failure")
                require(sum(member["voter"] for member in members) == 3, f"{machine.name} does not see three voters")

    def await_rest(self):
        self.host.wait_for("heal", self.require_rest)

    def await_equal_copies(self):
        """With three machines, each owns all data."""
        def require_equal():
            digests = [machine.try_get("/v1/convergence")["digest"] for machine in self.machines]
            require(None not in digests and len(set(digests)) == 1, f"the copies differ: {digests}")

        self.host.wait_for("heal", require_equal)

    def alarms(self):
        """The codes that any running machine knows, each with the names of the machines that it concerns."""
        found = {}
        for machine in self.running():
            done = machine.run("status", "--json")
            with contextlib.suppress(ValueError, KeyError):
                status = json.loads(done.stdout)
                for alarm in status["alarms"]:
                    names = found.setdefault(alarm["code"], set())
                    if alarm["node"] == status["node"]:
                        names.add(machine.name)
        return found
