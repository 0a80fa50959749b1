"""Records: merged and strong fields, their limit, and retries."""
from buckets import define
from model import ALL, LONG, Change, Part
from values import delete_key
from world import FULL_KEY, TRAITS, step

TRAITS["large-records"] = "records at their limit; `fill-record` then writes 10 fields"


def patch_record(world, bucket, key, edits, ttl=None, **more):
    """`edits` has an operation and its operand for each field."""
    parts = [Part(op, value[0] if op == "put" else value, field)
             for field, (op, value) in edits.items() if op != "remove"]
    clears = {None} | {field for field, (op, _) in edits.items() if op in ("set", "remove")}
    change = Change([Part("record", ttl=ttl or bucket.ttl), *parts], clears)
    cell = (bucket.strong if "balance" in edits else bucket.cells)[key]
    body = {field: {op: value} for field, (op, value) in edits.items()}
    return world.write(bucket, key, "PATCH", body, [(cell, change)], ttl=ttl, **more)


def put_record(world, bucket, key, record, ttl=None):
    parts = [Part("record", ttl=ttl or bucket.ttl), *(Part("set", value, field) for field, value in record.items())]
    world.write(bucket, key, "PUT", record, [(bucket.cells[key], Change(parts, ALL))], ttl=ttl)


def some_edits(world, bucket):
    """A field keeps its type. Few buckets get numbers that are set, because those bar a merge."""
    random, remove = world.random, ("remove", True)
    if bucket.has_strong_field and random.random() < 0.3:
        return {"balance": ("add", random.randint(1, 999))}
    add = "add", random.randint(-9, 999)
    tag = f"{world.number:06}-{random.getrandbits(32)}"  # tags rise, so that a restored list stays sorted
    choices = {"visits": [add, add, add, remove], "stock": [add, ("set", add[1]) if bucket.name < "d" else add, remove],
               "tags": [("put", [tag])] * 3 + [remove],
               "name": [("set", f"ü\n{random.getrandbits(32)}")] * 3 + [remove]}
    return {field: random.choice(choices[field]) for field in random.sample(sorted(choices), random.randint(1, 3))}


@step(20, lambda world: world.buckets("map"), bears_outage=True)
def patch(world, bucket):
    for _ in range(world.random.randint(1, 4)):
        key = world.key()
        if world.random.random() < 0.15:
            put_record(world, bucket, key, {"name": f"new {world.random.getrandbits(32)}"}, world.some_ttl(bucket))
        else:
            patch_record(world, bucket, key, some_edits(world, bucket), world.some_ttl(bucket))
        world.check_key(bucket, key)


@step(2, lambda world: world.buckets("map"))
def fill_record(world, bucket):
    """As many fields as fit, and one more. Across a cut both sites do it, and the merge exceeds the limit."""
    count = 1000 if world.has("large-records") else 10
    for one in [bucket, world.twin(bucket)] if bucket.name in world.linked and world.line.is_cut else [bucket]:
        delete_key(world, one, FULL_KEY)
        patch_record(world, one, FULL_KEY, {f"{one.site}{number}": ("add", number) for number in range(count)})
        patch_record(world, one, FULL_KEY, {"visits": ("add", 1)})
        if one.has_strong_field:
            patch_record(world, one, FULL_KEY, {"balance": ("add", 500)})
        world.check_key(one, FULL_KEY)


def add_twice(world, bucket, again, field):
    key, amount = world.key(), world.random.randint(1, 999)
    if headers := patch_record(world, bucket, key, {field: ("add", amount)}, is_keyed=True):
        world.catch_up(again)
        world.via(again.site).ask("PATCH", world.path(again, key), {field: {"add": amount}}, headers)
        again.unsent.add(key)
        world.check_key(again, key)


@step(2, lambda world: [bucket for bucket in world.buckets("map") if bucket.ttl in (None, LONG)], bears_outage=True)
def retry(world, bucket):
    add_twice(world, bucket, bucket, world.random.choice(["visits", "balance" if bucket.has_strong_field else "stock"]))


def linked_maps(world):
    return [bucket for bucket in world.buckets("map") if bucket.name in world.linked]


@step(2, lambda world: [] if world.line.is_cut else linked_maps(world))
def retry_through_other_site(world, bucket):
    add_twice(world, bucket, world.twin(bucket), "visits")


@step(0.7, linked_maps)
def ttl_on_linked_map(world, bucket):
    node = world.via(bucket.site)
    node.ask("PATCH", world.path(bucket, world.key()) + "?ttl=1h", {"visits": {"add": 1}}, expect=(422,))
    define(node, bucket, LONG, expect=(409,))
    world.check_bucket(bucket)
