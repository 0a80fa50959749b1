"""Steps of operators. Each takes the run and a seeded generator of its own, and repeats what a fault has spoilt."""
import collections
import contextlib
import math
import time

from nodes import require
from overlap.checks import Checks
from overlap.threads import ensure
from overlap.workload import Office

TRY_AGAIN = 75  # an exit status
Backup = collections.namedtuple("Backup", "file acknowledged")


def backup(run, rng):
    file = f"{run.cluster.directory}/round-{run.round}.backup.gz"

    def attempt():
        begin, acknowledged = time.monotonic(), dict(run.workload.acknowledged)
        node = run.cluster.any_node()
        done = node.run("backup", file)

        why = f"a backup through {node.name} ends with {done.returncode}: {done.stderr[-600:]}"
        run.counts["(failed backups)"] += done.returncode != 0
        ensure("backup", done.returncode in (0, TRY_AGAIN) or run.cluster.outages.any_since(begin), why)
        require(done.returncode == 0, why)
        return Backup(file, acknowledged)

    run.workload.burst(rng)

    # Only where no other step runs is the backup to blame for a refusal.
    with run.workload.no_refusals.during() if run.options.backups else contextlib.nullcontext():
        run.backup = run.cluster.persist(attempt)


def restore(run, rng):
    restore_and_check(run, address_delay=0 if run.options.backups else rng.uniform(0, 3))


def restore_late_address(run, rng):
    """The server's address comes after the 15 s that five default tries last."""
    restore_and_check(run, address_delay=rng.uniform(22, 30))


def restore_and_check(run, address_delay):
    spare = run.cluster.create("spare", run.round)
    spare.start()
    spare.command("restore", run.backup.file, "--promote")
    check_restored(run, spare, run.backup.acknowledged, address_delay)


def check_restored(run, spare, acknowledged, address_delay):
    """Lets a restored cluster finish all its work, and then discards it."""
    office = Office()
    checks = Checks(run.workload, spare, office)

    checks.has_issued(acknowledged, dict.fromkeys(acknowledged, math.inf))
    meters = checks.await_states("Meter")

    run.threads.sleep(address_delay)
    spare.command("app", "server", "office", office.url)

    checks.timers_fire(meters)
    for name in meters:
        run.threads.until("availability", lambda: run.workload.try_call(spare, name, "stop"))
    checks.drains(run.office.events())

    # This fails if the saved package is older than a saved object.
    checks.objects_are_served()

    spare.discard()
    office.close()


def migrate(run, _rng):
    run.deployments.apply(run.deployments.versions[0].format + 1)


def add_queue(run, _rng):
    run.deployments.apply(run.deployments.versions[0].format, receipts=f"receipts-{run.counts['add-queue']}")


def rollback(run, _rng):
    run.deployments.roll_back()


def join(run, rng):
    """A fourth node joins, takes its share of the data, and leaves."""
    guest = run.cluster.create("guest", run.counts["join"] + run.counts["join-wrong-clock"])
    run.cluster.admit(guest)
    run.threads.sleep(run.duration(rng))
    leave(run, guest)


def join_wrong_clock(run, rng):
    guest = run.cluster.create("guest", run.counts["join"] + run.counts["join-wrong-clock"])
    with run.cluster.wrong_clock(guest):
        run.cluster.admit(guest)
        run.threads.sleep(run.duration(rng))
    leave(run, guest)


def leave(run, guest):
    cluster = run.cluster

    def has_share():
        shares = cluster.any_node().try_get("/v1/ring")["nodes"]
        require(any(share["name"] == guest.name and share["owns"] for share in shares), f"{guest.name} gets no data")

    def is_listed():
        return any(guest.name in node.members() for node in cluster.nodes)

    def request():
        # An earlier request may have taken effect although it failed.
        done = cluster.any_node().run("leave", guest.name)
        require(done.returncode == 0 or not is_listed(), f"{guest.name} may not leave: {done.stderr[-600:]}")

    # A node that owns nothing would leave without a handoff.
    cluster.persist(has_share)

    run.say(f"  {guest.name} leaves")
    guest.is_leaving = True
    cluster.persist(request)
    cluster.persist(lambda: require(not is_listed(), f"{guest.name} does not finish leaving"))

    with cluster.power_lock, cluster.outages.during():
        cluster.guests.remove(guest)
        guest.discard()


def drain(run, rng):
    node = rng.choice(run.cluster.nodes)
    run.cluster.command("drain", node.name, "--reason", "maintenance", "--for", "1h")
    run.threads.sleep(run.duration(rng))

    # A fault may be going on as well, and then nothing is promised until it ends.
    others = [other for other in run.cluster.nodes if other is not node]
    for name in run.workload.objects:
        run.threads.until("availability", lambda: run.workload.try_call(rng.choice(others), name, "touch"),
                          run.cluster.faults)

    run.cluster.command("undrain", node.name)


def restart(run, rng):
    """Ringfort refuses it while another node is down."""
    with run.cluster.outages.during():
        run.cluster.command("restart", rng.choice(run.cluster.nodes).name)
        run.cluster.persist(run.cluster.require_contact)
