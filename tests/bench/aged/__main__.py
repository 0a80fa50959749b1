"""Measures what three nodes cost once they hold many keys. Needs root, an idle machine, and about 30 GB of disk.

steady   the same load at two sizes: readings, as many expiries, queue jobs, and 1 GB of files at rest
backups  that load with and without increments
saturated  the rate of batches with and without increments; it enlarges the data
outage   a node misses 300,000 writes at the larger size, while its peers restart
quiet    two readings a second, with pauses, beside 1 GB of files
resize   from three nodes to four and back, then `bucket rm`, under load
history  the last 100 readings of a device on one node, at both sizes, beside SQLite and --old
uploads  2 GB of files: the rate, and the bytes that an owner writes, beside --old
restore  how soon an app's objects respond during the restore of its readings
standby  that load and the paying accounts, without and with a standby; then a kill, an update with its rollback, and a join. It spoils the data
takeovers, cut  what `tests/run --long takeovers` runs
s3, increments  what `tests/run --long s3` runs
"""

import argparse
import bisect
import contextlib
import itertools
import os
import shutil
import tempfile
import time
from pathlib import Path

import accounts
import increments
import large
import pair
import seaweed
import takeovers
from load import (
    JOBS_RATE,
    RATE,
    Load,
    create_buckets,
    fill,
    put_reading,
    readings,
    run_job,
)
from samples import report, sampled

from cluster import Client, Cluster, Node, wait_for

HOUR = 3600


def populate(cluster, keys):
    """Returns the time at which the first readings can be purged."""
    client = Client(cluster.nodes[0])

    # The oldest readings expire first, so they lie in the deepest tables. They last for two hours of load.
    expiring, expiry = min(keys // 3, 2 * HOUR * RATE), time.time() + 6 * HOUR
    fill(cluster, expiring, lambda number: f"{int(expiry + number / RATE - time.time())}s")
    for number in range(options.files_mb // 10):
        client.retry("PUT", f"/v1/files/firmware/{number}.img", os.urandom(10_000_000))
    fill(cluster, keys - expiring)
    return expiry + HOUR


def prepare(keys):
    """Fills a lone node and copies its index to all three, which takes a fraction of the time."""
    cluster = Cluster(options.old or options.binary, options.keep / str(keys), 4096)
    if not cluster.is_new:
        return

    lone = Cluster(cluster.binary, cluster.dir / "lone", 8192, nodes=1)
    with contextlib.ExitStack() as cleanups:
        for each in (cluster, lone):
            cleanups.callback(each.stop)
            each.start()
            create_buckets(each)
            each.stop()

        lone.binary = options.binary
        lone.nodes[0].start()
        first_purge = populate(lone, keys)

    for node in cluster.nodes:
        shutil.rmtree(node.data / "index/db")
        caches = shutil.ignore_patterns("summaries", "due", "*.jnl")
        shutil.copytree(lone.nodes[0].data / "index/db", node.data / "index/db", ignore=caches)
        if (chunks := lone.nodes[0].data / "index/chunks").exists():
            shutil.copytree(chunks, node.data / "index/chunks")
        node.adopt_index()
    shutil.rmtree(lone.dir)
    os.sync()

    cluster.state["round"] = lone.state["round"]
    cluster.save(first_purge)


@contextlib.contextmanager
def making_increments(node):
    """Lets one node make backups, and waits until its base is written and verified."""

    def restart(backup_dir):
        node.stop()
        node.backup_dir = backup_dir
        node.start()

    with tempfile.TemporaryDirectory(dir=node.cluster.dir) as backup_dir:
        began = time.monotonic()
        restart(backup_dir)
        wait_for("the base", lambda: node.metric("backup_current_timestamp_seconds"), 3 * HOUR)
        base_bytes = sum(path.stat().st_size for path in Path(backup_dir).glob("*.backup.gz"))
        report("the base", {"seconds": time.monotonic() - began, "MB": base_bytes / 1e6})
        wait_for("the check of the base", lambda: node.metric("backup_checked_bytes_total") >= base_bytes)
        yield Path(backup_dir)

        # A chain that is left behind would hold back the purges of the next run.
        restart("")
        wait_for("the end of the chain", lambda: not node.metric("backup_current_timestamp_seconds"))


@contextlib.contextmanager
def running(keys, network=None):
    prepare(keys)
    cluster = Cluster(options.binary, options.keep / str(keys), options.memory_mib, network=network)
    try:
        cluster.start()
        wait_for("the Merkle trees", lambda: None not in cluster.digests(), 3 * HOUR)
        yield cluster
    finally:
        cluster.stop()
        cluster.save()


def memory_samples(cluster):
    """The anonymous MiB of each of the first three nodes, every second."""
    return sampled(lambda: [node.usage()["anonymous MiB"] for node in cluster.nodes[:3]], 1)


def stolen_seconds():
    """Processor time that the host of this virtual machine has withheld."""
    return int(Path("/proc/stat").read_text().split()[8]) / 100


def measure_steady(cluster, keys):
    def totals():
        figures = cluster.usage()
        figures["MB scrubbed"] = sum(node.metric("survey_bytes_total") for node in cluster.nodes) / 1e6
        figures["purged keys"] = cluster.nodes[0].metric("purged_graves_total")
        figures["stolen s"] = stolen_seconds()
        if cluster.nodes[0].backup_dir:
            figures["MB of increments"] = cluster.nodes[0].metric("backup_increment_bytes_total") / 1e6
        return figures

    with Load(cluster, put_reading, RATE) as puts, Load(cluster, run_job, JOBS_RATE) as jobs:
        time.sleep(options.warm_up)
        puts.latencies.clear()
        before = totals()
        with memory_samples(cluster) as samples:
            time.sleep(options.seconds)

        figures = {name: value - before[name] for name, value in totals().items()}
        figures["anonymous MiB"] = sum(map(sum, samples)) / len(samples)
        figures |= {"p99 ms": puts.p99_ms(), "failed requests": len(puts.failures + jobs.failures)}
    report(f"{keys} keys, {options.seconds} s, three nodes", figures)
    for failure in (puts.failures + jobs.failures)[:5]:
        print(f"  {failure}")
    return figures


def steady():
    def measure(keys):
        with running(keys) as cluster:
            return measure_steady(cluster, keys)

    small, *larger = map(measure, options.keys)
    for figures in larger:
        report("large / small", ratios(figures, small))


def ratios(figures, baseline):
    return {name: figures.get(name, 0) / value for name, value in baseline.items() if value}


def saturated_rate(cluster):
    """The readings a second that batches achieve."""
    began, count = time.monotonic(), 0
    while time.monotonic() - began < options.saturated_seconds:
        fill(cluster, 100_000)
        count += 100_000
    return count / (time.monotonic() - began)


def increment_costs(cluster, backup_dir, samples):
    """What the nodes use while an increment is made, beyond what they use at other times.

    The difference between two runs cannot show this, because compactions make them differ by more.
    """
    times = [at for at, _ in samples]
    spans = []
    for path in backup_dir.glob("increments/*/*.increment.gz"):
        began, ended = int(path.name.split("-")[1]) / 1000 - cluster.ahead, path.stat().st_mtime
        first, last = bisect.bisect(times, began - 0.1) - 1, bisect.bisect(times, ended + 0.1)
        if first >= 0 and last < len(times) and began > times[0] + options.warm_up:
            spans.append((first, last, ended - began))

    start = bisect.bisect(times, times[0] + options.warm_up)
    busy_seconds = sum(times[last] - times[first] for first, last, _ in spans)
    figures = {"increments": len(spans), "longest s": max(duration for *_, duration in spans)}
    for name in "processor s", "MB read":
        totals = [usage[name] for _, usage in samples]
        busy_total = sum(totals[last] - totals[first] for first, last, _ in spans)
        other_rate = (totals[-1] - totals[start] - busy_total) / (times[-1] - times[start] - busy_seconds)
        figures[f"{name} for each"] = (busy_total - other_rate * busy_seconds) / len(spans)
    return figures


def backups():
    for keys in options.keys:
        with running(keys) as cluster:
            with making_increments(cluster.nodes[0]) as backup_dir:
                with sampled(lambda: (time.time(), cluster.usage()), 0.1) as samples:
                    with_increments = measure_steady(cluster, keys)
                report("the increments' own cost", increment_costs(cluster, backup_dir, samples))
            report("with / without increments", ratios(with_increments, measure_steady(cluster, keys)))


def lag_through_faults(primary, follower):
    def kill():
        primary.nodes[0].stop(is_killed=True)
        time.sleep(30)
        primary.nodes[0].start()
        time.sleep(60)

    def update():
        pair.update(primary, options.test_binary)
        pair.roll_back(primary)

    def join():
        primary.nodes.append(newcomer := Node(primary, "n4"))
        primary.join(newcomer)
        end = time.monotonic() + options.join_seconds
        wait_for("the layout", lambda: newcomer.get("/v1/ring")["at_rest"] is False)
        wait_for("the data", lambda: newcomer.get("/v1/ring")["at_rest"] or time.monotonic() > end, 4 * HOUR)
        report("the new node", {"million keys": newcomer.metric("stored_keys") / 1e6})

    with Load(primary, put_reading, RATE), Load(primary, run_job, JOBS_RATE):
        for fault in (kill, update, join):
            began = time.monotonic()
            with pair.lag_samples(follower) as lags:
                fault()
                pair.wait_until_followed(follower, HOUR)
            report(fault.__name__, {"seconds": time.monotonic() - began} | pair.lag_figures(lags))


def standby():
    keys = options.keys[-1]
    prepare(keys)
    line = pair.prepare_line(options.keep)
    with running(keys, line.ends[0]) as primary, contextlib.ExitStack() as cleanups:
        follower = Cluster(options.binary, options.keep / "standby", 4096, nodes=1, network=line.ends[1])
        follower.ahead = primary.ahead
        cleanups.callback(follower.stop)
        follower.start()
        accounts.deploy(primary)
        devices = accounts.Devices([primary])

        with devices.running():
            without = measure_steady(primary, keys)

        line.connect(options.copy_round_trip_ms / 1000)
        began = time.monotonic()
        pair.link(primary, follower, 6 * HOUR)
        report("the first copy", {"seconds": time.monotonic() - began, "MB": line.sent_bytes() / 1e6})
        line.connect()

        with devices.running():
            with pair.lag_samples(follower) as lags:
                with_standby = measure_steady(primary, keys)
            report("with / without a standby", ratios(with_standby, without))
            report("the standby", pair.lag_figures(lags))
            lag_through_faults(primary, follower)


def saturated():
    with running(options.keys[0]) as cluster:
        before = saturated_rate(cluster)
        with making_increments(cluster.nodes[0]):
            with_increments = saturated_rate(cluster)
            lag = time.time() + cluster.ahead - cluster.nodes[0].metric("backup_current_timestamp_seconds")
        after = saturated_rate(cluster)

    figures = {"without": before, "with": with_increments, "without, again": after}
    report("writes a second", figures | {"ratio": 2 * with_increments / (before + after), "lag s": lag})


def outage():
    with running(options.keys[-1]) as cluster:
        *peers, absent = cluster.nodes
        absent.stop()
        before = cluster.usage()
        fill(cluster, 300_000)
        writes = (cluster.usage() - before)["processor s"]

        for node in peers:
            node.stop()
        began = time.monotonic()
        for node in cluster.nodes:
            node.start()
        wait_for("equal copies", lambda: len(digests := cluster.digests()) == 1 and None not in digests)

        figures = dict(cluster.usage()) | {"seconds": time.monotonic() - began, "processor s of the writes": writes}
        report("three starts and the repair", figures | {"ratio": figures["processor s"] / writes})


def quiet():
    with running(0) as cluster:
        time.sleep(options.warm_up)
        client, rows = Client(cluster.nodes[0]), readings(cluster)
        before, began = [node.usage() for node in cluster.nodes], time.monotonic()

        # Readings come too far apart to share a sync, and each pause lets the nodes become idle.
        for cycle in range(1, 121):
            for row in itertools.islice(rows, 20):
                assert put_reading(client, *row), client.last
                time.sleep(0.15)
            time.sleep(max(0, began + 10 * cycle - time.monotonic()))

        days = (time.monotonic() - began) / (24 * HOUR)
        written = {node.name: (node.usage() - it)["MB written"] for node, it in zip(cluster.nodes, before, strict=True)}
        report("GB written a day", {name: megabytes / 1000 / days for name, megabytes in written.items()})


def resize():
    def put_and_list(client, key, value):
        requests = [("PUT", f"/v1/kv/settings/{key}", value)] + [("GET", "/v1/kv/settings?limit=1")] * (
            key[5:7] == "00"
        )
        return all(client.send(*request) is not None for request in requests)

    def wait_for_stored_keys(most):
        wait_for("removals", lambda: sum(node.metric("stored_keys") for node in cluster.nodes) <= most())

    def grow():
        stored = sum(node.metric("stored_keys") for node in cluster.nodes)
        cluster.nodes.append(Node(cluster, "n4"))
        cluster.join(cluster.nodes[3])
        cluster.wait_for_layout(4)
        wait_for_stored_keys(lambda: stored + 3 * len(load.latencies))

    def shrink():
        cluster.nodes[0].command("leave", "n4")
        cluster.wait_for_layout(3)
        cluster.nodes.pop().stop()

    def remove_bucket():
        Client(cluster.nodes[0]).retry("DELETE", "/v1/buckets/readings")
        wait_for_stored_keys(lambda: 3 * (len(load.latencies) + 20 * options.files_mb))

    with running(options.resize_keys) as cluster, Load(cluster, put_and_list, RATE) as load:
        time.sleep(options.warm_up)
        before = [node.usage()["anonymous MiB"] for node in cluster.nodes]
        for step in (grow, shrink, remove_bucket):
            began, sent, failed = time.monotonic(), len(load.latencies), len(load.failures)
            with memory_samples(cluster) as samples:
                step()
            more = max(now - then for sample in samples for now, then in zip(sample, before, strict=True))
            figures = {"seconds": time.monotonic() - began, "more MiB on a node": more}
            report(step.__name__, figures | {"failed": len(load.failures) - failed, "p99 ms": load.p99_ms(sent)})
        report("all steps", {"requests": len(load.latencies), "failed": len(load.failures), "p99 ms": load.p99_ms()})
    assert not load.failures, load.failures[:5]
    shutil.rmtree(cluster.dir)


PARTS = {part.__name__: part for part in (steady, backups, standby, saturated, outage, quiet, resize)}
OTHER_PARTS = large.history, large.uploads, large.restore, seaweed.s3, increments.increments
for part in (*OTHER_PARTS, takeovers.takeovers, takeovers.cut):
    PARTS[part.__name__] = lambda part=part: part(options)

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("binary", type=lambda path: Path(path).resolve())
parser.add_argument("part", nargs="?", default="steady", choices=[*PARTS, "fill"])
parser.add_argument(
    "--old", type=Path, help="the binary of release 0.5.0; it creates the clusters, so both can run on them"
)
parser.add_argument("--test-binary", type=Path, help="a build for tests, to which `standby` and `takeovers` update")
parser.add_argument("--keys", type=int, nargs="+", default=[3_000_000, 30_000_000])
parser.add_argument("--resize-keys", type=int, default=10_000_000)
parser.add_argument("--restore-keys", type=int, default=10_000_000)
parser.add_argument("--nodes", type=int, default=3, help="of the cluster that restores")
parser.add_argument("--takeovers", type=int, default=20, help="switches, and as many losses of the primary")
parser.add_argument("--files-mb", type=int, default=1000)
parser.add_argument("--memory-mib", type=int, default=1024, help="the cap of each node, with its page cache")
parser.add_argument("--warm-up", type=int, default=600, help="seconds")
parser.add_argument("--seconds", type=int, default=600)
parser.add_argument("--join-seconds", type=int, default=3 * HOUR, help="how long `standby` watches a join")
parser.add_argument("--copy-round-trip-ms", type=int, default=100, help="of the line, during a standby's first copy")
parser.add_argument("--saturated-seconds", type=int, default=180)
parser.add_argument("--outage-seconds", type=int, default=HOUR, help="of S3 or the line, and the idle time")
parser.add_argument("--keep", type=Path, help="keep the data here for later runs; `fill` only creates it")
options = parser.parse_args()

with tempfile.TemporaryDirectory() as scratch:
    options.keep = (options.keep or Path(scratch)).resolve()
    if options.part == "fill":
        for size in options.keys:
            prepare(size)
    else:
        PARTS[options.part]()
