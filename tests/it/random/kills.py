"""kill -9, of one machine during a write or of a whole site."""
import threading

from maps import patch_record
from nodes import require
from values import put_value, some_value
from world import AT_END, step


@step(1, lambda world: [bucket for bucket in world.buckets("lww", "siblings", "strong", "map")
                        if bucket.site is world.office and bucket.n == 3])
def kill_machine(world, bucket):
    """It stays down during the next steps."""
    world.catch_up(bucket)
    world.office.rest()
    node, key = world.via(world.office), world.key()
    killer = threading.Timer(world.random.random() / 100, node.kill)
    world.say(f"kill {node.name}")
    killer.start()
    try:
        if bucket.kind == "map":
            patch_record(world, bucket, key, {"visits": ("add", 1000)}, doomed=node)
        else:
            put_value(world, bucket, key, some_value(world), doomed=node)
    finally:
        killer.join()
    world.check_key(bucket, key)


@step(10, lambda world: [] if world.is_whole() else [world.office], bears_outage=True)
def restart(world, site):
    world.revive()
    for bucket in site.buckets.values():
        world.check_bucket(bucket)


@step(0.5, lambda world: [site for site in world.sites if site.buckets])
def kill_site(world, site):
    for node in site.nodes:
        node.kill()
    restart(world, site)


@AT_END.append
def nothing_crashed(world):
    """The supervisor starts a worker again so quickly that no request need have noticed."""
    for log in sorted({node.log for node in world.nodes}):
        with open(log, errors="replace") as lines:
            for line in lines:
                require("panicked" not in line, f"{log}: {line}")
