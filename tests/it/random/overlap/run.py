"""Operators' steps and faults overlap on three real nodes, while an app works with default job options.

A run has rounds. In a round all tracks run at the same time, each with its steps in sequence. The seed fixes the steps,
their targets and their pauses, but not how they interleave, so a replay may need several attempts.

The kinds of violation:
  conservation  money or a job is lost, doubled or dead, in the live cluster or in a restored backup
  availability  healthy nodes do not serve an object or fire its timer
  progress      a queue, a call or a command does not finish after the faults have ended
  rollback      another version is in force than the one that the operator chose
  backup        a backup fails although no node was down or cut off
  answer        a request or a command fails in a way that no fault explains
  crash         a node has panicked

Exit status: 0 without a violation, 1 with one, 2 if the test itself failed or was stopped.
"""
import argparse
import collections
import contextlib
import os
import random
import shlex
import shutil
import sys
import tempfile
import threading
import time
import traceback

from nodes import BadAnswer, Violation
from overlap import faults, moments, operators
from overlap.checks import Checks, nothing_panicked
from overlap.cluster import Cluster
from overlap.deployments import Deployments
from overlap.threads import Breach, Threads
from overlap.workload import OBJECTS, Office, Workload


def named(*steps):
    return {step.__name__.replace("_", "-"): step for step in steps}


FAULTS = named(faults.kill, faults.split, faults.full_disk, faults.all_disks_full, faults.wrong_clock, faults.power_cut)
MEMBERSHIP = named(operators.join, operators.join_wrong_clock, operators.drain, operators.restart)
DEPLOYMENTS = named(operators.migrate, operators.add_queue, operators.rollback)
RESTORES = named(operators.restore, operators.restore_late_address)
STEPS = FAULTS | MEMBERSHIP | DEPLOYMENTS | RESTORES | named(operators.backup, faults.stall_server)
STEPS |= named(moments.restore_to_time)

SHORT_SEED = 1
# The kills come early, so that the leases of their jobs run out during the other steps.
SHORT_ROUND = [["kill", "power-cut", "split", "full-disk", "all-disks-full", "wrong-clock"],
               ["drain", "restart", "join"],
               ["add-queue", "rollback", "migrate", "rollback"],
               ["backup", "restore-late-address"],
               ["stall-server"]]
# The workload stops for an audit, so most rounds go without one and inherit the backlog.
ROUNDS_PER_AUDIT = 4
TIMES_PER_ROUND = 5
MONITOR_SECONDS = 2


class Run:
    def __init__(self, options, directory):
        self.options = options
        self.begin = time.monotonic()
        self.round = 0
        self.counts = collections.Counter()
        self.decks = collections.defaultdict(list)
        self.backup = None
        self.step_began = threading.Event()

        self.threads = Threads()
        self.cluster = Cluster(os.path.abspath(options.binary), directory, self.threads)
        self.deployments = Deployments(self.cluster)
        self.workload = Workload(self.cluster, ["Account"] if options.backups else OBJECTS, self.counts)
        self.office = Office()
        self.history = moments.History(self)

    def play(self):
        self.set_up()
        self.workload.start(self.options.seed)
        self.threads.spawn(self.monitor)
        self.grow()
        if self.options.times:
            self.history.start()

        while True:
            self.round += 1
            self.say(f"round {self.round}")
            self.threads.join([self.threads.spawn(self.run_track, *track) for track in enumerate(self.plan())])
            if self.is_over():
                break

            # An audit stops the timers, which a restore of that time would take for lost.
            if self.round % ROUNDS_PER_AUDIT == 0 and not self.options.times:
                self.audit()
                self.cancel_waiting_jobs()
                self.workload.start(f"{self.options.seed}/{self.round}")

        self.history.is_stopping.set()
        self.audit()
        self.say("end all checks")

    def set_up(self):
        self.cluster.found()
        self.deployments.apply(state_format=1)
        self.cluster.command("app", "server", "office", self.office.url)

        # An automatic rollback needs a version to go back to.
        if any(map(self.has, DEPLOYMENTS)):
            self.deployments.apply(state_format=1)

        for name in self.workload.objects:
            self.workload.call(name, "touch")

    def grow(self):
        """Under load too. Only here is a joining node's clock one of just two."""
        cluster = self.cluster
        second, third = cluster.create("n2"), cluster.create("n3")

        if self.has("join-wrong-clock") and not self.options.backups and not self.options.times:
            self.say("n2 joins with a wrong clock")
            self.counts["join-wrong-clock"] += 1
            with cluster.wrong_clock(second):
                cluster.admit(second)
                self.threads.sleep(3 if self.options.short else 10)
        else:
            cluster.admit(second)

        cluster.admit(third)
        cluster.keep(second)
        cluster.keep(third)
        cluster.persist(cluster.require_rest)
        for node in cluster.nodes:
            self.checks(node).objects_are_served()

    def plan(self):
        """The tracks of this round."""
        if self.options.backups:
            return [["backup", "restore"]]
        if self.options.times:
            self.counts["(purged tombstones)"] = max(self.counts["(purged tombstones)"], self.history.purged_count())
            return [["kill"], ["join" if self.round % 2 else "restart"], ["restore-to-time"] * TIMES_PER_ROUND]
        if self.options.short:
            return SHORT_ROUND

        return [self.draw(FAULTS, 2), self.draw(MEMBERSHIP, 2), self.draw(DEPLOYMENTS, 3),
                ["backup", *self.draw(RESTORES, 1)], ["stall-server"] if self.round % 2 else []]

    def draw(self, steps, count):
        """Draws from a shuffled deck, so that a few rounds have every kind of step."""
        names = tuple(filter(self.has, steps))
        deck, rng = self.decks[names], self.generator(*steps)
        while names and len(deck) < count:
            deck += rng.sample(names, len(names))

        self.decks[names] = deck[count:]
        return deck[:count]

    def run_track(self, track, names):
        # The pauses spread the steps of each track over the round.
        pauses_max = 2 if self.options.short or self.options.backups else 30

        for position, name in enumerate(names):
            if self.has(name):
                rng = self.generator(track, position)
                self.threads.sleep(0 if name in RESTORES else rng.uniform(0, pauses_max / len(names)))

                # A backup is so brief that it would seldom meet a kill or a migration by chance.
                if name == "backup" and not self.options.backups:
                    self.step_began.clear()
                    self.step_began.wait(pauses_max / 2)

                self.step_began.set()
                self.say(f"begin {name}")
                self.counts[name] += 1
                STEPS[name](self, rng)
                self.say(f"end   {name}")

    def is_over(self):
        if self.options.backups:
            return self.round >= self.options.backups
        if self.options.times:
            return self.round * TIMES_PER_ROUND >= self.options.times
        return self.options.short or time.monotonic() - self.begin > 60 * self.options.minutes

    def monitor(self):
        """Reports a dead job or a rollback close to the step that caused it."""
        while True:
            self.threads.sleep(MONITOR_SECONDS)
            node = self.cluster.any_node()
            try:
                self.deployments.check(node)
                self.workload.backlog = self.checks(node).invariants()["credits"]["ready"]
            except BadAnswer:
                raise
            except Violation:
                continue  # the node may be sick; the audit insists on an answer

    def audit(self):
        self.say("audit")
        node = self.cluster.any_node()
        checks = self.checks(node)
        checks.timers_fire(checks.await_states("Meter"))

        self.workload.stop()
        checks.has_issued(self.workload.acknowledged, self.workload.acknowledged)
        checks.drains()
        checks.objects_are_served()

        self.cluster.persist(lambda: self.deployments.check(node))
        nothing_panicked(self.cluster.created)

    def cancel_waiting_jobs(self):
        """In a long run they would fill their groups, and rightly expire."""
        for name in self.workload.names("Door"):
            self.cluster.command("queue", "cancel", "commands", "--group", name)
            self.workload.cancelled[name] = self.workload.acknowledged[name]

    def checks(self, node):
        return Checks(self.workload, node, self.office)

    def has(self, name):
        if name in RESTORES and not self.has("backup"):
            return False
        return name in (self.options.only or STEPS) and name not in self.options.without

    def generator(self, *purpose):
        return random.Random(f"{self.options.seed}/{self.round}/{purpose}")

    def duration(self, rng):
        """Seconds for a fault or a drain. The long ones outlast five default tries, and the lease of a job."""
        if self.options.short:
            return rng.uniform(1, 2)
        return rng.choice([rng.uniform(1, 8), rng.uniform(20, 30)])

    def say(self, what):
        # One write, so that the lines of two threads do not mix. The time of day is that of the nodes' logs.
        if not self.threads.stopped.is_set():
            clock = time.strftime("%H:%M:%S", time.gmtime())
            print(f"{clock} {time.monotonic() - self.begin:6.1f} s  {what}\n", end="", flush=True)


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, epilog="steps: " + " ".join(STEPS),
                                     formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--overlap", action="store_true", required=True)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--without", action="extend", nargs="+", default=[], choices=STEPS, metavar="STEP",
                        help="leave out these steps; may be repeated")
    parser.add_argument("--only", action="extend", nargs="+", choices=STEPS, metavar="STEP",
                        help="leave out all other steps; a restore needs `backup`")

    length = parser.add_mutually_exclusive_group()
    length.add_argument("--minutes", type=float, default=5, help="begin new rounds for this long; default 5")
    length.add_argument("--short", action="store_true", help="the run of the check: one fixed round with brief faults")
    length.add_argument("--backups", type=int, metavar="N", help="only N backups of the accounts, each restored")
    length.add_argument("--times", type=int, metavar="N", help="only kills, joins and N restores to random times")

    options = parser.parse_args()
    if options.seed is None:
        options.seed = SHORT_SEED if options.short else random.randrange(1_000_000)
    return options


def main():
    return execute(Run(parse_options(), tempfile.mkdtemp(prefix="ringfort-overlap-")))


def execute(run):
    """Plays the run, prints its outcome, and returns the exit status."""
    options, directory = run.options, run.cluster.directory
    print(f"seed {options.seed}", flush=True)

    try:
        run.threads.join([run.threads.spawn(run.play)])
        run.threads.stop()
    except (Exception, KeyboardInterrupt) as error:
        run.threads.stop(error)

    with contextlib.suppress(KeyboardInterrupt):
        run.cluster.end()
    run.cluster.end()  # in case a signal has cut the first call short

    print("Counts:", ", ".join(f"{name} {count}" for name, count in sorted(run.counts.items())))
    failure = run.threads.failure
    if failure is None:
        shutil.rmtree(directory)
        return 0

    where = f"in seed {options.seed}, round {run.round}"
    if isinstance(failure, Violation):
        print(f"VIOLATION ({failure.kind if isinstance(failure, Breach) else 'answer'}) {where}: {failure}")
    else:
        print(f"The test ended {where}:\n{''.join(traceback.format_exception(failure, limit=-3))}")

    seed = [] if "--seed" in sys.argv else ["--seed", str(options.seed)]
    print("Replay:", shlex.join(["python3", "-B", *sys.argv, *seed]))
    print("Logs:", directory)
    return 1 if isinstance(failure, Violation) else 2
