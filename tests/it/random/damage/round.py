"""One round: a site with its model, and the phases that the scenarios share."""
import collections
import random
import time
from pathlib import Path

from damage import buckets, disk, traffic
from damage.admin import Admin
from damage.checks import Checks
from damage.exposure import Exposure
from damage.losses import Losses
from damage.model import Model
from damage.site import DAY_SECONDS, Site
from damage.workload import TIMERS_DUE_DAYS, Workload
from overlap.threads import ensure

Backup = collections.namedtuple("Backup", "file model")
STATES = "stopped", "killed", "running"
FIRST_SEGMENT_BYTES = 1 << 20
# It makes a debug build write a control snapshot after 32 KiB of changes.
SMALL_LIMITS = {"RINGFORT_TEST_SMALL_CACHES": "1"}


class Round:
    def __init__(self, host, seed, turn, is_verbose):
        """`turn` counts the rounds of this scenario, so that successive seeds go through all kinds of files."""
        self.host, self.seed, self.turn, self.is_verbose = host, seed, turn, is_verbose
        self.rng = random.Random(seed)
        self.events = []
        self.counts = collections.Counter()
        self.began = time.monotonic()

        self.model, self.losses = Model(host.now), Losses(self.partition_of)
        self.site = self.admin = self.exposure = self.backup = self.state = None

    @property
    def workload(self):
        return Workload(self.site, self.model, random.Random(self.rng.random()))

    @property
    def checks(self):
        return Checks(self.site, self.model, self.losses)

    def partition_of(self, bucket, key):
        return self.site.machines[0].get(f"/v1/where/{bucket}/{key}")["partition"]

    def log(self, text):
        if self.is_verbose:
            print(f"{time.monotonic() - self.began:6.1f} s  {text}", flush=True)

    def begin(self, procedure, detail=""):
        self.counts[procedure] += 1
        self.events.append(f"{procedure} {detail}".strip())
        self.log(self.events[-1])

    def found(self, size, environment=()):
        self.site = Site(self.host, size, environment)
        self.admin = Admin(self)

    def fill(self, size, kinds=()):
        """Creates a site whose data lies in several tables and in the journal. `kinds` of files will be damaged."""
        needs_snapshot = "control-snapshot" in kinds
        self.found(size, SMALL_LIMITS if needs_snapshot else {})
        self.exposure = Exposure(self.model, self.site.machines[0].data)

        planned = buckets.of_every_kind(self.host.now() + TIMERS_DUE_DAYS * DAY_SECONDS)
        self.rng.shuffle(planned)
        periods = [planned[:6], planned[6:8], planned[8:], traffic.buckets()]
        # The last orderly stop comes after the older copy, and lets a lone machine notice that a file was put back.
        ends = [self.stop_and_copy, *self.rng.sample([self.stop_all, self.kill_one], 2), lambda: None]
        new_segment_in = random.Random(f"{self.seed}/segment").choice([None, None, 1, 2, 3])

        for number, (new_buckets, end) in enumerate(zip(periods, ends), 1):
            self.log(f"period {number}: {' '.join(bucket.name for bucket in new_buckets)}")
            for bucket in new_buckets:
                self.workload.create(bucket)
            if needs_snapshot and number in (1, 3):
                self.cause_control_snapshot()

            self.workload.write(share=0.5 if number < 3 else 0.3)
            if number == new_segment_in:
                self.fill_first_segment()
            if number == 3:
                self.backup = self.make_backup()
            end()

        if size > 1:
            self.site.machines[0].ask("PUT", f"/v1/buckets/{traffic.QUEUE}", {"kind": "queue"})

    def stop_all(self, meanwhile=lambda machine: None):
        for machine in self.site.machines:
            machine.stop()
        self.exposure.observe(is_flushed=True)

        for machine in self.site.machines:
            meanwhile(machine)
        self.site.start(*self.site.machines)
        self.site.await_rest()

    def stop_and_copy(self):
        self.stop_all(lambda machine: disk.copy_directory(machine.data, f"{machine.data}.older"))
        self.exposure.copied = self.model.serial

    def kill_one(self):
        """In a cluster, the others keep hints for it."""
        machine = self.rng.choice(self.site.machines)
        machine.kill()
        self.exposure.observe(is_flushed=False)

        if self.site.running():
            self.workload.write(share=0.1)
        self.site.start(machine)
        self.site.await_rest()

    def fill_first_segment(self):
        """The next checkpoint removes that segment, and the writes so far are then only in tables."""
        node = self.site.machines[0]
        node.ask("PUT", "/v1/buckets/ballast", {"kind": "file"})
        node.ask("PUT", "/v1/files/ballast/file", random.Random(0).randbytes(FIRST_SEGMENT_BYTES))
        node.ask("DELETE", "/v1/buckets/ballast", if_done=(404,))

    def cause_control_snapshot(self):
        def snapshots():
            return [disk.used_bytes(Path(machine.data, "control/snapshot")) for machine in self.site.machines]

        earlier, node = snapshots(), self.site.machines[0]
        while any(now == before for now, before in zip(snapshots(), earlier)):
            node.ask("PUT", "/v1/buckets/scratch", {})
            node.ask("DELETE", "/v1/buckets/scratch", if_done=(404,))

    def make_backup(self):
        file = f"{self.host.directory}/{next(self.host.numbers)}.backup"
        self.site.command("backup", file)
        return Backup(file, self.model.snapshot())

    def choose_kinds(self):
        """One or two kinds of files. The second is more often one that holds data."""
        second = self.rng.choice([*disk.FILE_KINDS, *disk.DATA_KINDS * 4])
        return [disk.KINDS_IN_TURN[self.turn % len(disk.KINDS_IN_TURN)], second][:self.rng.choice([1, 1, 2])]

    def choose_state(self, kinds):
        """A running machine has delivered its hints."""
        return self.rng.choice(STATES[:2] if kinds[0] in [*disk.DIRECTORY_KINDS, "hints"] else STATES)

    def bring_into(self, machine, state):
        self.state = state
        self.counts[state] += 1
        self.events.append(f"{machine.name} {state}")
        self.log(self.events[-1])

        if state == "stopped":
            machine.stop()
        elif state == "killed":
            machine.kill()

    def damage(self, machine, kinds, has_peers):
        target = disk.Disk(machine.data, f"{machine.data}.older")
        for kind in kinds:
            if damage := target.damage_somehow(random.Random(self.rng.random()), kind, bool(machine.process), has_peers):
                self.counts[kind] += 1
                self.begin(damage.operation, damage.path)
        return target.damages

    def require_control_loss(self, what):
        ensure("lost", self.losses.is_control_reported(), f"{what} is gone, and no message says so")
        ensure("implausible", self.losses.is_control_plausible, f"{what} is gone, although its entry was intact")

    def remove_recovered_buckets(self, node):
        """The doctor has named their loss. `tests/it/cluster/control_files.rs` moves such values back."""
        names = [bucket["name"] for bucket in node.get("/v1/buckets")["buckets"]]
        recovered = [name for name in names if name.startswith("ringfort.recovered.")]
        for name in recovered:
            self.require_control_loss(f"the name of `{name}`")
            node.command("bucket", "rm", name)
        if recovered and node.get("/v1/app").get("versions"):
            node.command("app", "start")

    def take_stock(self):
        """Finds out what is lost, and creates the lost definitions again. Returns the keys that cannot be read."""
        node = self.site.machines[0]
        self.remove_recovered_buckets(node)
        gone, incomplete = self.checks.missing_definitions(node)
        for bucket in gone:
            ensure("lost", self.losses.is_control_reported(), f"`{bucket.name}` is gone, and no message says so")
            ensure("implausible", bucket.name in self.losses.plausible_buckets,
                   f"`{bucket.name}` is gone, although its entry was intact")

            # If it gets an id that was used before, it is not empty.
            self.begin("create-again", bucket.name)
            bucket.create(node)
            self.losses.suffered |= {(bucket.name, name) for name in self.model.values(bucket)}
            self.model.empty(bucket.name)

        for bucket in incomplete:
            self.require_control_loss(f"the index or the app of `{bucket.name}`")
            bucket.complete(node)

        unreadable = []
        for bucket, name in self.checks.readable_values(node):
            if self.checks.is_broken_file(bucket, name):
                self.begin("delete-broken-file", name)
                self.workload.change(node, bucket, name, is_delete=True)
                self.losses.suffered.add((bucket.name, name))
            else:
                unreadable.append(name)
        return unreadable

    def repair(self):
        """Lets requests and then the daily scrub meet the damage. Afterwards nothing more may be lost."""
        self.admin.restore_service()
        if self.take_stock():
            self.admin.after_failed_reads()
            self.take_stock()

        self.log("a day passes")
        self.host.let_days_pass(1)
        self.admin.await_scrub()
        return self.close_losses()

    def close_losses(self):
        """Returns the keys that were lost."""
        self.take_stock()
        suffered, self.losses = self.losses.suffered, Losses(self.partition_of)
        if suffered:
            self.begin("loss", f"of {len(suffered)} keys")
        return suffered

    def verify(self):
        self.checks.everything(self.rng.choice(self.site.machines))

    def live_on(self):
        self.log("living on")
        self.verify()
        if len(self.site.machines) > 1:
            self.checks.local_copies()

        # A restart could hide jobs that only the running machines have lost track of.
        if self.rng.random() < 0.5:
            self.log("the jobs")
            self.workload.take_jobs()
            self.workload.write(self.workload.of_class(buckets.Queue))

        self.log("two restarts")
        self.stop_all()
        self.workload.write(share=0.2)
        for machine in self.site.machines:
            machine.kill()
        self.site.start(*self.site.machines)
        self.site.await_rest()

        self.log("a backup, the jobs and the timers")
        backup = self.make_backup()
        self.host.let_days_pass(TIMERS_DUE_DAYS)
        self.finish_work()
        for machine in self.site.machines:
            machine.kill()

        self.log("the restore")
        self.restore_site(backup, size=1)
        self.finish_work()

    def finish_work(self):
        self.workload.take_jobs()
        self.workload.await_timers()
        self.verify()

    def restore_site(self, backup, size, *options):
        self.found(size)
        self.site.command("restore", backup.file, *options)
        self.model = backup.model.snapshot()
        self.site.await_rest()
