"""Buckets are created, changed, read in full and removed. There are few names, so that they come again."""
from model import LONG, SHORT, Bucket
from world import AT_END, step

NAMES = ["ash", "birch", "cedar", "elm", "fir", "oak", "pine"]
APP_BUCKET = "yew"
BY_PREFIX = NAMES[::2]  # A link or a restore can still give these names the other partitioning.
SORTS = ["lww", "strong", "register", "file"] + ["siblings", "map", "map with a strong field"] * 2


def define(node, bucket, ttl, is_new=False, **more):
    majority = bucket.n // 2 + 1
    definition = {"kind": bucket.kind, "n": bucket.n, "r": majority, "w": majority, "ttl": ttl and f"{ttl}s",
                  "fields": {"balance": "strong"} if bucket.has_strong_field else {}}
    if is_new and bucket.name in BY_PREFIX and bucket.kind not in ("register", "file"):
        definition["partition_by"] = "prefix"
    node.ask("PUT", f"/v1/buckets/{bucket.name}", definition, **more)
    bucket.site.agree()


def remove(world, bucket):
    """Returns whether it is gone: a sink, the link or the app keeps it."""
    is_declared = bucket.name == APP_BUCKET and bucket.site.notes["app"].get("versions")
    is_kept = bucket.name in world.linked or bucket.notes.get("sinks") or is_declared
    world.say(f"remove {bucket}" + ", which is in use" * bool(is_kept))
    world.via(bucket.site).ask("DELETE", f"/v1/buckets/{bucket.name}?confirm={bucket.name}",
                               **{"expect": (409,)} if is_kept else {"if_done": (404,)})
    if not is_kept:
        del bucket.site.buckets[bucket.name]
        bucket.site.agree()
    return not is_kept


@step(7, lambda world: [site for site in [world.office, *world.sites] if len(site.buckets) < len(NAMES) - 1])
def create_bucket(world, site):
    random = world.random
    name = random.choice([name for name in NAMES if name not in site.buckets])
    # A kind that is missing comes first, so that a short run has them all.
    present = {bucket.kind + " with a strong field" * bucket.has_strong_field for bucket in world.buckets()}
    sort = random.choice([sort for sort in SORTS if sort not in present] or SORTS)
    bucket = Bucket(site, name, sort.split()[0], random.choice([3, 3, 3, 3, 2, 1]), None, "field" in sort)
    if (twin := world.twin(bucket)) and random.random() < 0.7:
        bucket = twin.like(site, name)
    elif world.has("ttls") and sort in ("lww", "siblings", "map"):
        bucket.ttl = random.choice([None] * 8 + [SHORT, LONG])
    world.say(f"{bucket}, n {bucket.n}, ttl {bucket.ttl}" + ", a strong field" * bucket.has_strong_field)
    define(world.via(site), bucket, bucket.ttl, is_new=True)
    site.buckets[name] = bucket


@step(3, lambda world: [bucket for bucket in world.buckets() if bucket.cells])
def remove_bucket(world, bucket):
    if not remove(world, bucket):
        world.check_bucket(bucket)
    elif world.random.random() < 0.5:
        # So operators empty a bucket. Only the same name, kind and machines can repeat an ETag or a fence.
        world.say("and create it again")
        define(world.via(bucket.site), bucket, bucket.ttl, is_new=True)
        bucket.site.buckets[bucket.name] = bucket.like(bucket.site, bucket.name)


@step(0.7, lambda world: [bucket for bucket in world.buckets() if bucket.site is world.office])
def change_n(world, bucket):
    bucket.n, node = 3 if bucket.n < 3 else world.random.choice([1, 2]), world.via(bucket.site)
    world.say(f"n {bucket.n}")
    # It gets 409 while an earlier change goes on. The next steps run while this one does.
    define(node, bucket, bucket.ttl, retry=(409, 503, 504))


@step(3, lambda world: world.buckets(), bears_outage=True)
def read_bucket(world, bucket):
    world.check_bucket(bucket)


@AT_END.append
def read_everything(world):
    world.line.is_cut = False
    world.cross()
    for site in world.sites:
        for bucket in site.buckets.values():
            world.check_bucket(bucket)
