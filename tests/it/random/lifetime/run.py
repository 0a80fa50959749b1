"""An earlier release fills three nodes. Under load they are updated, rolled back, updated again and raised to the new
format level. Then 400 days pass in 20 rounds, each with expiry, a backup, deployments and a kill. One machine is
replaced. The first is never restarted, and its memory, open files and disk must level off.

The kinds of violation are those of --overlap, and:
  failure  a request fails during the update
  growth   memory, open files or disk do not level off, or expired values stay
  alarm    an alarm is left at the end

Exit status: 0 without a violation, 1 with one, 2 if the test itself failed or was stopped.
"""
import argparse
import itertools
import os
import random
import tempfile
import time
from pathlib import Path

import overlap.run
from lifetime.site import Site
from lifetime.stock import DELAY_DAYS, Stock
from lifetime.traffic import Traffic
from lifetime.upgrade import Upgrade
from lifetime.usage import Usage
from overlap import faults, operators
from overlap.checks import nothing_panicked
from overlap.deployments import Deployments
from overlap.threads import ensure
from overlap.workload import Workload

ROUNDS = 20
STEP_DAYS = 20
REPLACING_ROUND = 8
BACKUPS_KEPT = 2


class Lifetime(overlap.run.Run):
    def __init__(self, options, directory):
        super().__init__(options, directory)
        self.cluster.mark.close()
        self.cluster = Site(os.path.abspath(options.old), directory, self.threads)
        self.deployments = Deployments(self.cluster)
        # A door's jobs would rightly expire.
        self.workload = Workload(self.cluster, ["Account", "Meter", "Till"], self.counts)
        self.stock = Stock(self.cluster, options.readings)
        self.traffic = Traffic(self.cluster)

    def play(self):
        upgrade = Upgrade(self.cluster, os.path.abspath(self.options.binary))
        self.prepare_old_site()

        self.traffic.start()
        self.workload.start(self.options.seed)
        self.threads.spawn(self.monitor)
        self.change_release(upgrade)

        # A new machine gets the new program.
        self.cluster.binary = os.path.abspath(self.options.binary)
        self.stock.take_jobs("backlog")
        usage = self.live()

        self.traffic.stop()
        self.check_data()
        self.check_rest()
        usage.check()
        self.say("end all checks")

    def prepare_old_site(self):
        site, kept = self.cluster, self.options.keep
        if kept and (kept / "site.json").exists():
            site.load(kept)
            self.deployments.numbers = itertools.count(2)
            site.start()
        else:
            self.fill_old_site()
            if kept:
                site.save(kept)
                site.start()

        self.deployments.apply(state_format=1)
        site.command("app", "server", "office", self.office.url)
        for name in self.workload.objects:
            self.workload.call(name, "touch")

    def fill_old_site(self):
        site = self.cluster
        site.found()
        self.deployments.apply(state_format=1)
        for role in "n2", "n3":
            node = site.create(role)
            site.admit(node)
            site.keep(node)
        site.persist(site.require_rest)

        self.say(f"filling with {self.options.readings} readings")
        self.stock.fill()

    def change_release(self, upgrade):
        def failed_calls():
            return sum(count for name, count in self.counts.items() if name.startswith("(calls answered"))

        before = failed_calls()
        for step in upgrade.update, upgrade.roll_back, upgrade.update, upgrade.raise_level:
            self.say(f"begin {step.__name__}")
            step()

        failures, calls = self.traffic.failures, failed_calls() - before
        self.say(f"{len(failures)} of {self.traffic.sent} requests and {calls} calls of the app have failed")
        ensure("failure", not failures and not calls, "\n".join([f"{calls} calls of the app, and:", *failures[:20]]))

    def live(self):
        site = self.cluster
        backups = Path(site.directory, "backups")
        backups.mkdir()
        site.command("config", "set", "backup_keep", str(BACKUPS_KEPT))
        site.command("config", "set", "backup_dir", str(backups))

        usage, begin = Usage(site.nodes[0]), time.monotonic()
        sampler = self.threads.spawn(usage.sample, self.threads, lambda: site.age_days == ROUNDS * STEP_DAYS)
        for self.round in range(1, ROUNDS + 1):
            self.say(f"round {self.round}, day {site.age_days}: {usage.measure()}")
            self.threads.join([self.threads.spawn(self.deploy), self.threads.spawn(self.break_machine)])
            self.threads.sleep(begin + 60 * self.options.minutes * self.round / ROUNDS - time.monotonic())

            # A job that is in doubt for 20 days may rightly run twice, so the app rests during a step.
            self.audit()
            site.set_age(site.age_days + STEP_DAYS)
            site.persist(site.require_valid_certificates)
            if site.age_days - STEP_DAYS < DELAY_DAYS < site.age_days:
                self.stock.take_jobs("later")
            if self.round < ROUNDS:
                self.workload.start(f"{self.options.seed}/{self.round}")

        self.threads.join([sampler])
        self.say(f"medians of the four quarters on {usage.node.name}: {usage.describe()}")
        return usage

    def deploy(self):
        rng = self.generator("deploy")
        self.threads.sleep(rng.uniform(0, 20))
        if self.round % 2:
            operators.migrate(self, rng)
        else:
            self.deployments.apply(self.deployments.versions[0].format)
            self.threads.sleep(rng.uniform(0, 20))
            operators.rollback(self, rng)

    def break_machine(self):
        rng = self.generator("break")
        self.threads.sleep(rng.uniform(0, 30))
        node = rng.choice(self.cluster.nodes[1:])
        if self.round == REPLACING_ROUND:
            self.say(f"  {node.name} is replaced")
            return self.cluster.replace(node)

        self.say(f"  {node.name} is killed")
        with faults.outage(self):
            node.kill()
            faults.others_serve(self, rng, node)
            node.start()

    def check_data(self):
        """In the live cluster, through the machine that came last, and in its last backup."""
        site = self.cluster
        self.say(f"checking; {len(self.traffic.failures)} of {self.traffic.sent} requests have failed")
        self.traffic.check(site.nodes[-1])
        self.stock.check(site.nodes[-1])

        def has_current_backup():
            made_ms = int(site.backups()[-1].name.split("-")[-1].split(".")[0])
            return made_ms / 1000 > time.time() + (site.age_days - 1) * 86_400

        site.wait("the last backup", has_current_backup, minutes=30)
        self.say(f"restoring the last of {len(site.backups())} backups")
        ensure("growth", len(site.backups()) <= len(site.created) * (BACKUPS_KEPT + 1), "backups are not pruned")

        copy = site.create("guest")
        copy.start()
        copy.restore(site.backups()[-1])
        copy.token = copy.command("token", "create", "checker", "--scope", "admin").strip()
        self.stock.check(copy)
        copy.discard()

    def check_rest(self):
        site = self.cluster
        # The objects, the jobs' records and the chunks of files are far fewer than this margin.
        keys_max = self.stock.live_readings() + self.stock.devices * 2 + 20_000
        site.wait("the purge", lambda: all(node.stored_keys() <= keys_max for node in site.nodes), minutes=30)

        deadline = time.monotonic() + 15 * 60
        while alarms := site.alarms():
            ensure("alarm", time.monotonic() < deadline, f"alarms are left: {alarms}")
            self.threads.sleep(5)
        nothing_panicked(site.created)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--lifetime", action="store_true", required=True)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--old", required=True, help="the binary of release 0.5.0")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--readings", type=int, default=10_000_000)
    parser.add_argument("--minutes", type=float, default=90, help="the least time for the 20 rounds")
    parser.add_argument("--keep", type=Path, help="keep the filled site here, for runs with the same --readings")
    parser.set_defaults(short=False, backups=None)

    return overlap.run.execute(Lifetime(parser.parse_args(), tempfile.mkdtemp(prefix="ringfort-lifetime-")))
