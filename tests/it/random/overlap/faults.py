"""Steps that break something and repair it. Each takes the run and a seeded generator of its own."""
import contextlib
import threading
import time

from nodes import Violation, require

GROUP_JOBS_MAX = 256
# Well below the 25 s of ctx.fetch, because a server that fails rightly costs a try.
STALL_SECONDS_MAX = 12


def kill(run, rng):
    node = choose_victim(run, rng)
    with outage(run):
        node.kill()
        others_serve(run, rng, node)
        node.start()


def split(run, rng):
    node = choose_victim(run, rng)
    with outage(run), node.drill("control gossip requests bulk"):
        others_serve(run, rng, node)


def full_disk(run, rng):
    node = choose_victim(run, rng)
    with disks_full(run, [node]):
        others_serve(run, rng, node)


def all_disks_full(run, rng):
    run.workload.burst(rng)
    with disks_full(run, run.cluster.nodes):
        run.threads.sleep(run.duration(rng))


def wrong_clock(run, rng):
    node = choose_victim(run, rng)
    with run.cluster.wrong_clock(node), run.cluster.faults.during():
        others_serve(run, rng, node)


def power_cut(run, rng):
    """At first only two nodes return, and their clocks disagree."""
    cluster = run.cluster
    right, wrong, late = rng.sample(cluster.nodes, 3)

    with cluster.wrong_clock(wrong), cluster.power_lock, outage(run):
        run.say(f"  {wrong.name} has the wrong clock, and {late.name} returns late")
        for node in cluster.nodes + cluster.guests:
            node.kill()

        run.threads.join([run.threads.spawn(node.start) for node in (right, wrong)])
        # A node waits 5 s for the other clocks before it goes on without them.
        run.threads.sleep(6 + run.duration(rng))

        late.start()
        for guest in cluster.guests:
            try:
                guest.start()
            except Violation:
                # It may have left just before the cut.
                if not guest.is_leaving:
                    raise


def stall_server(run, rng):
    """The jobs of a full group must still be able to report back to their object."""
    till = rng.choice(run.workload.names("Till"))

    # The calls below can be held up by faults, or by the full group itself.
    limit = threading.Timer(STALL_SECONDS_MAX, run.office.is_open.set)
    limit.daemon = True
    run.office.is_open.clear()
    limit.start()

    # A call has at most 64 puts. The last of these overflows the group.
    for _ in range(5):
        run.workload.issue(till, ["one"] * (GROUP_JOBS_MAX // 5 + 1))
    run.counts["(full groups)"] += not run.office.is_open.is_set()

    limit.cancel()
    run.office.is_open.set()


def choose_victim(run, rng):
    node = rng.choice(run.cluster.nodes)
    run.say(f"  the victim is {node.name}")
    return node


def others_serve(run, rng, sick):
    """The fault lasts until the healthy nodes have served every object, so the host's speed does not matter."""
    end = time.monotonic() + run.duration(rng)
    healthy = [run.checks(node) for node in run.cluster.nodes if node is not sick]

    meters = healthy[0].await_states("Meter")
    for checks in healthy:
        checks.objects_are_served()
    healthy[0].timers_fire(meters)

    run.threads.sleep(end - time.monotonic())


@contextlib.contextmanager
def outage(run):
    with run.cluster.faults.during(), run.cluster.outages.during():
        yield
        run.threads.until("progress", run.cluster.require_contact)


@contextlib.contextmanager
def disks_full(run, nodes):
    def reconfigure(settings, wanted):
        for node in nodes:
            node.configure(settings)
            run.threads.until("progress", lambda: node.try_command("config", "reload"))
        for node in nodes:
            run.threads.until("progress", lambda: probe(node, wanted))

    def probe(node, wanted):
        status = node.send("PUT", "/v1/kv/probes/disk", {}).status
        require(status == wanted, f"after a change of disk_reserve a write to {node.name} gets {status}, not {wanted}")

    with run.cluster.faults.during():
        reconfigure('disk_reserve = "900000GiB"', 507)
        yield
        reconfigure("", 200)
