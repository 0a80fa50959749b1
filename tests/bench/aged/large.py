"""What a device's history, large files and a restore cost."""

import contextlib
import itertools
import json
import os
import random
import shutil
import sqlite3
import statistics
import subprocess
import time

from cluster import Client, Cluster

READINGS_OF_A_DEVICE = 1000
APP = """
export const Meter = { initial: { count: 0 }, add(me) { me.put("readings", `${me.id}/new-${++me.state.count}`, 1); return me.state.count; } };
export default { fetch: async (request, ctx) => Response.json(await ctx.call("Meter", await request.text(), "add")) };
"""
MANIFEST = 'name = "meters"\nversion = "1"\nbuckets.readings = {}\nobjects.Meter = { bucket = "meters" }\n'


@contextlib.contextmanager
def started(binary, directory, nodes, is_kept=False):
    cluster = Cluster(binary, directory, 8192, nodes)
    try:
        cluster.start()
        yield cluster
        cluster.save()
    finally:
        cluster.stop()
    if not is_kept:
        shutil.rmtree(directory)


def series(count):
    """Readings in the order of their time, as devices send them."""
    dice = random.Random(1)
    for step in range(READINGS_OF_A_DEVICE):
        at = time.strftime("%Y-%m-%dT%H:%M", time.gmtime(1_790_000_000 + 900 * step))
        for device in range(count // READINGS_OF_A_DEVICE):
            bits = dice.getrandbits(40)
            yield f"m{device:06}/{at}", f'{{"wh":{bits >> 17},"volts":22{bits % 10}.5,"amps":{bits % 997},"ok":true}}'


def import_series(node, count, definition):
    client, rows = Client(node), series(count)
    client.retry("PUT", "/v1/buckets/readings", json.dumps({"ttl": "90d"} | definition))
    while lines := "".join(f'{{"key":"{key}","value":{value}}}\n' for key, value in itertools.islice(rows, 200_000)):
        client.retry("POST", "/v1/buckets/readings/import?format=ndjson", lines)


def wait_until_idle(cluster):
    """Compactions belong to the work that has caused them."""
    while True:
        before = cluster.usage()
        time.sleep(8)
        used = cluster.usage() - before
        if used["MB written"] < 2 and used["processor s"] < 0.5 * len(cluster.nodes):
            return


def last_hundred_of_ringfort(node, count, lists):
    client, before = Client(node), node.usage()
    for device in random.choices(range(count // READINGS_OF_A_DEVICE), k=lists):
        page = client.retry("GET", f"/v1/kv/readings?values=true&reverse=true&limit=100&prefix=m{device:06}/")
        assert page.count(b'"key"') == 100
    used = node.usage() - before
    return 1000 * used["processor s"] / lists, 1000 * used["MB read"] / lists


def last_hundred_of_sqlite(database, count, lists):
    """It runs in this process, without HTTP or JSON."""
    query, before = "select * from r where key > ? and key < ? order by key desc limit 100", time.process_time()
    for device in random.choices(range(count // READINGS_OF_A_DEVICE), k=lists):
        assert len(database.execute(query, (f"m{device:06}/", f"m{device:06}0")).fetchall()) == 100
    return 1000 * (time.process_time() - before) / lists, float("nan")


def history(options):
    options.keep.mkdir(exist_ok=True)
    database = sqlite3.connect(options.keep / f"history-{options.keys[0]}.sqlite")
    database.executescript("""pragma journal_mode=wal; pragma cache_size=-64000;
        create table if not exists r(key text primary key, value text, expires integer) without rowid""")
    if not database.execute("select 1 from r limit 1").fetchone():
        database.executemany("insert into r values(?, ?, 1798761600000)", series(options.keys[0]))
        database.executescript("pragma wal_checkpoint(truncate)")

    candidates = {}
    with contextlib.ExitStack() as cleanups:
        builds = [("new", options.binary, count, {"partition_by": "prefix"}, 3000) for count in options.keys]
        builds += [("old", options.old, options.keys[0], {}, 100)] if options.old else []
        for name, binary, count, definition, lists in builds:
            cluster = cleanups.enter_context(started(binary, options.keep / f"history-{name}-{count}", 1, True))
            if cluster.is_new:
                import_series(cluster.nodes[0], count, definition)
                cluster.save()
            wait_until_idle(cluster)
            candidates[f"{name}, {count:,}"] = last_hundred_of_ringfort, cluster.nodes[0], count, lists
        candidates[f"SQLite, {options.keys[0]:,}"] = last_hundred_of_sqlite, database, options.keys[0], 10_000

        rounds = [[measure(*arguments) for measure, *arguments in candidates.values()] for _ in range(7)]

    for place, name in enumerate(candidates):
        ms, kb = (statistics.median(each[place][figure] for each in rounds) for figure in (0, 1))
        ratio = statistics.median(each[0][0] / each[place][0] for each in rounds)
        print(f"{name:22} {ms:7.3f} processor ms, {kb:6.0f} kB read; the first row is {ratio:.3f} of that")


def uploads(options):
    image = os.urandom(100_000_000)
    for nodes, binary in itertools.product([1, 3], filter(None, [options.binary, options.old])):
        with started(binary, options.keep / "uploads", nodes) as cluster:
            client = Client(cluster.nodes[0])
            client.retry("PUT", "/v1/buckets/firmware", '{"kind":"file"}')
            wait_until_idle(cluster)

            before, began = [node.usage() for node in cluster.nodes], time.monotonic()
            for number in range(20):
                client.retry("PUT", f"/v1/files/firmware/{number}.img", image)
            rate = 2000 / (time.monotonic() - began)

            time.sleep(30)
            written = [(node.usage() - then)["MB written"] / 2000 for node, then in zip(cluster.nodes, before)]
            print(
                f"{binary.name}, {nodes} nodes: {rate:.1f} MB/s, at most {max(written):.2f} bytes written for each",
                flush=True,
            )


def make_backup_of_app(options, file):
    with started(options.binary, options.keep / "saved", 1) as cluster:
        node, app = cluster.nodes[0], cluster.dir / "app"
        import_series(node, options.restore_keys, {"partition_by": "prefix"})

        app.mkdir()
        (app / "app.js").write_text(APP)
        (app / "app.toml").write_text(MANIFEST)
        node.command("config", "set", "app_unsigned", "true")
        node.command("app", "pack", app, "--unsigned", "--output", app / "package")
        node.command("app", "apply", app / "package")

        client = Client(node)
        for device in range(options.restore_keys // READINGS_OF_A_DEVICE):
            assert client.retry("POST", "/app/", f"m{device:06}") == b"1"
        node.command("backup", file)


def restore(options):
    file = options.keep / f"{options.restore_keys}.backup.gz"
    if not file.exists():
        make_backup_of_app(options, file)

    with started(options.binary, options.keep / "restored", options.nodes) as cluster:
        node, client = cluster.nodes[0], Client(cluster.nodes[-1])
        node.command("config", "set", "app_unsigned", "true")

        began = time.monotonic()
        command = subprocess.Popen(
            [options.binary, "restore", file], env=os.environ | {"RINGFORT_DATA": str(node.data)}
        )
        assert client.retry("POST", "/app/", "m000007") == b"2"
        first = time.monotonic() - began
        assert command.wait() == 0
        whole = time.monotonic() - began

        print(
            f"{options.nodes} nodes: an object responds after {first:.1f} of {whole:.1f} s: {first / whole:.3f}",
            flush=True,
        )
        assert client.retry("GET", "/v1/kv/readings/m000007/new-2") == b"1"
