"""An admin who does what the manual says. Each decision rests on an exit status, an alarm's code or a problem's code."""
import collections
import contextlib
import datetime
import json
import os
import subprocess
import time

from damage import disk
from damage.site import DAY_SECONDS
from nodes import require
from overlap.threads import ensure

# Exit statuses; see docs/reference/cli.md.
CHECK_FAILED, BAD_DATA, UNAVAILABLE, DENIED = 3, 65, 69, 77
CONFIRMATION = "accept loss\n"
DAMAGE_ALARMS = "corrupt_record", "scrub_failed", "index_failed", "file_bucket_failing"
# Nobody acts on an alarm that is gone a moment later.
REACTION_SECONDS = 8
REPAIRS_MAX = 3


class Admin:
    def __init__(self, round):
        self.round, self.site, self.host = round, round.site, round.host
        self.must_heal_alone = False
        self.interrupts_doctor = False
        self.repairs = collections.Counter()
        self.since = {}

    def restore_service(self):
        """Starts the machines, and acts until all of them serve and none reports damage."""
        for machine in self.site.machines:
            if not machine.process:
                machine.launch()
        self.host.wait_for("heal", self.attend)

    def after_failed_reads(self):
        """The problem `corrupt` refers to the doctor."""
        for machine in [machine for machine in self.site.machines if failed_checks(machine)]:
            self.accept_loss(machine)
        self.restore_service()

    def await_scrub(self):
        """Lasts until each machine has read all its data since the day began. The caller lets that day pass."""
        def require_scrubbed():
            self.attend()
            for machine in self.site.machines:
                require(self.has_scrubbed(machine), f"the scrub of {machine.name} has not read everything")

        self.host.wait_for("heal", require_scrubbed)

    def has_scrubbed(self, machine):
        scrub = machine.try_get("/v1/convergence")["scrub"]
        ended = datetime.datetime.fromisoformat(scrub["last_pass"]).timestamp() if scrub["last_pass"] else 0
        return ended > self.host.now() - DAY_SECONDS / 2 and not scrub["unreadable"]

    def attend(self):
        """Looks at the site once, and takes at most one action. Fails a `require` unless all is well."""
        for machine in self.site.machines:
            if machine.exit_status() is not None or machine.is_in_rescue():
                self.after_failed_start(machine)

        alarms = self.site.alarms()
        for procedure in self.files_gone, self.no_control, self.two_recovering, self.damaged_data:
            procedure(alarms)

        for machine in self.site.machines:
            require(machine.is_ready(), f"{machine.name} is not ready; the alarms are {alarms}")
        self.check_token()
        self.site.require_rest()

    def act(self, procedure, machine):
        ensure("heal", not self.must_heal_alone, f"{machine.name} needs an admin for: {procedure}")
        self.round.begin(procedure, machine.name)

        self.repairs[machine] += 1
        ensure("heal", self.repairs[machine] <= REPAIRS_MAX, f"{REPAIRS_MAX} repairs of {machine.name} were not enough")
        self.since.clear()

    def has_lasted(self, condition, holds):
        if not holds:
            self.since.pop(condition, None)
            return False
        return time.monotonic() - self.since.setdefault(condition, time.monotonic()) > REACTION_SECONDS

    def concerned(self, alarms, *codes):
        return [machine for machine in self.site.machines if any(machine.name in alarms.get(code, ()) for code in codes)]

    def after_failed_start(self, machine):
        failure = f"{machine.name} does not start ({machine.exit_status() or 'rescue'}): {machine.last_error()}"
        machine.stop()

        failed = failed_checks(machine)
        ensure("start", failed, f"{failure}; but its doctor finds no damage")
        if "identity" in failed:
            self.restore_identity(machine)
        else:
            ensure("heal", not self.must_heal_alone, failure)
            self.accept_loss(machine)
        require(False, failure)

    def restore_identity(self, machine):
        self.round.begin("restore-identity", machine.name)
        self.repairs[machine] += 1
        ensure("start", self.repairs[machine] <= REPAIRS_MAX, f"{machine.name} refuses its restored identity")

        disk.put_back_directory(f"{machine.data}.older/identity", f"{machine.data}/identity")
        machine.launch()

    def files_gone(self, alarms):
        """A member restarts by itself."""
        for machine in self.concerned(alarms, "files_gone"):
            if self.site.machines == [machine]:
                self.round.begin("files-gone", machine.name)
                machine.stop()
                machine.launch()
            require(False, f"{machine.name} has files_gone")

    def no_control(self, alarms):
        """Two voters have lost entries, or there are two histories. The state of one machine stays; intact ones go first."""
        if self.has_lasted("no_control", "no_control" in alarms or "control_diverged" in alarms):
            for machine in sorted(self.site.machines, key=lambda it: it in self.concerned(alarms, "recovering")):
                if self.recover_control(machine):
                    break
            self.since.clear()
            require(False, "the control group has no leader")

    def recover_control(self, machine):
        """Returns whether the preview has allowed it."""
        machine.stop()
        preview = machine.run("recover", "control")
        ensure("answer", preview.returncode in (DENIED, UNAVAILABLE),
               f"the preview of `recover control` exits with {preview.returncode}: {preview.stderr[-400:]}")

        if preview.returncode == DENIED:
            self.act("recover-control", machine)
            machine.command("recover", "control", "--accept-loss")
            self.round.losses.report([{"kind": "control"}])
        machine.launch()
        return preview.returncode == DENIED

    def two_recovering(self, alarms):
        recovering = self.concerned(alarms, "recovering")
        is_stuck = len(recovering) > 1 and "no_control" not in alarms and not any(map(self.repairs.get, recovering))
        if self.has_lasted("recovering", is_stuck):
            self.accept_loss(recovering[0])
            require(False, "two machines are recovering")

    def damaged_data(self, alarms):
        """One damaged member repairs itself."""
        damaged = [machine for machine in self.concerned(alarms, *DAMAGE_ALARMS) if failed_checks(machine)]
        incomplete = {*damaged, *self.concerned(alarms, "recovering")}
        if len(self.site.machines) == 1 or self.has_lasted("damage", damaged and len(incomplete) > 1):
            for machine in damaged:
                self.accept_loss(machine)
        require(not damaged, f"{[machine.name for machine in damaged]} have damaged data; the alarms are {alarms}")

    def accept_loss(self, machine):
        self.act("doctor", machine)
        machine.stop()

        if self.interrupts_doctor:
            self.interrupt_doctor(machine)
        with open(f"{machine.data}.doctor", "a") as transcript, start_doctor(machine) as doctor:
            output, errors = doctor.communicate(CONFIRMATION, self.host.timeout)
            transcript.write(errors + output)
        if doctor.returncode and len(self.site.machines) > 1 and "control" in failed_checks(machine):
            self.join_again(machine)
            return

        ensure("start", doctor.returncode == 0, f"`doctor --accept-loss` exits with {doctor.returncode}: {errors[-400:]}")

        # The campaign must find the known faults of that release, whose doctor prints only sentences.
        if machine.document("version")["release"] == "0.5.0":
            self.round.losses.report_unnamed()
        else:
            self.round.losses.report(json.loads(output)["lost"])

        # A member may have to wait for the others, but no machine may refuse its repaired directory.
        machine.launch()
        self.host.wait_for("start", lambda: require_started(machine))

    def join_again(self, machine):
        self.round.begin("join-again", machine.name)
        machine.wipe()
        self.site.machines.remove(machine)

        self.host.wait_for("answer", lambda: self.site.machines[0].try_command("remove", machine.name, "--gone-for-good"))
        self.site.add()

    def interrupt_doctor(self, machine):
        """Kills the doctor after it has made some changes to the directory."""
        changes_left, seen = self.round.rng.choice([1, 2, 3, 5, 8, 13]), list_files(machine.data)
        with start_doctor(machine) as doctor:
            with contextlib.suppress(BrokenPipeError):
                doctor.stdin.write(CONFIRMATION)
                doctor.stdin.flush()

            while changes_left and doctor.poll() is None:
                earlier, seen = seen, list_files(machine.data)
                changes_left -= seen != earlier
            doctor.kill()
            output = doctor.stdout.read()

        if doctor.returncode < 0:
            self.round.begin("interrupted-doctor", machine.name)
        # It may have finished first. The next doctor then finds nothing to report.
        if output.startswith("{"):
            self.round.losses.report(json.loads(output)["lost"])

    def check_token(self):
        if self.site.machines[0].send("GET", "/v1/buckets").status == 401:
            self.round.require_control_loss("the token")
            self.site.create_token()


def failed_checks(machine):
    done = machine.run("doctor", "--json")
    if done.returncode != CHECK_FAILED:
        return set()
    return {check["name"] for check in json.loads(done.stdout)["checks"] if check["verdict"] == "fail"}


def require_started(machine):
    status = machine.exit_status()
    ensure("start", status is None, f"after the doctor, {machine.name} exits with {status}: {machine.last_error()}")
    ensure("start", not machine.is_in_rescue(), f"after the doctor, {machine.name} fails at every start")
    require(machine.send("GET", "/healthz").status == 200, f"{machine.name} does not respond")


@contextlib.contextmanager
def start_doctor(machine):
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    words = [machine.binary, "doctor", "--data", machine.data, "--accept-loss", "--json"]
    with subprocess.Popen(words, env=machine.environment, text=True, **pipes) as doctor:
        try:
            yield doctor
        finally:
            doctor.kill()


def list_files(data):
    return {os.path.join(parent, name) for parent, folders, names in os.walk(data) for name in folders + names}
