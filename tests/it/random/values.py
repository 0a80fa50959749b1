"""Puts and deletes, with values and siblings up to the limits, and their lifetimes."""
import json
import time

from model import ALL, JSON, LONG, MIB, SHORT, SLACK, Change, Part
from world import FULL_KEY, TRAITS, step

BINARY = "application/octet-stream"
TRAITS["odd-json"] = "pretty-printed JSON, deep nesting and huge numbers"


def some_value(world):
    random, number = world.random, world.random.getrandbits(32)
    depth = random.choice([50, 51, 200, 5000])
    usual = [(JSON, b'{"n":%d}' % number), ("text/plain", f"grüß\n{number}".encode()), (BINARY, random.randbytes(12))]
    rare = [(BINARY, b""), (JSON, b'{"cut off":%d' % number), (BINARY, None)]
    odd = [json.dumps({"n": number, "list": [1.5, "ü"]}, indent=2) + "\n", f" {number}\r\n",
           "[" * depth + str(number) + "]" * depth, f'{{"n":{number},"kwh":1e999}}',
           f"[{number}{'0' * 5000}]", f"[{number}123456789012345678901234567890]"]
    # Without the trait, plain values take these places, so that the rest of the run stays the same.
    rare += [(JSON, text.encode()) if world.has("odd-json") else usual[0] for text in odd]
    kind, body = random.choice(usual * 3 + rare)
    return kind, random.randbytes(MIB) if body is None else body


def put_value(world, bucket, key, value, is_beside=False, ttl=None, **more):
    change = Change([Part("value", value, ttl=ttl or bucket.ttl)], () if is_beside else ALL)
    headers = {"Content-Type": value[0]} | ({"Ringfort-Context": "none"} if is_beside else {})
    world.write(bucket, key, "PUT", value[1], [(bucket.cells[key], change)], headers, ttl, **more)


def delete_key(world, bucket, key, is_keyed=None):
    cells = [bucket.cells[key]] + ([bucket.strong[key]] if bucket.has_strong_field else [])
    world.write(bucket, key, "DELETE", None, [(cell, Change([Part("deleted")])) for cell in cells], is_keyed=is_keyed)
    world.check_key(bucket, key)


@step(22, lambda world: world.buckets("lww", "siblings", "strong"), bears_outage=True)
def put(world, bucket):
    for _ in range(world.random.randint(1, 4)):
        key, is_beside = world.key(), bucket.kind == "siblings" and world.random.random() < 0.3
        put_value(world, bucket, key, some_value(world), is_beside, world.some_ttl(bucket))
        world.check_key(bucket, key)


@step(5, lambda world: world.buckets("lww", "siblings", "strong", "map"), bears_outage=True)
def delete(world, bucket):
    delete_key(world, bucket, world.key())


@step(1, lambda world: world.buckets("siblings"))
def fill_siblings(world, bucket):
    """One more than fit, by number or by size. Across a cut both sites do it, and the merge exceeds the limits."""
    count, size = world.random.choice([(65, 9), (65, 9), (3, MIB)])
    for one in [bucket, world.twin(bucket)] if bucket.name in world.linked and world.line.is_cut else [bucket]:
        for number in range(count):
            put_value(world, one, FULL_KEY, (BINARY, world.random.randbytes(size)), number > 0, one.ttl and LONG,
                      is_keyed=False, is_quiet=1 < number < 63)
        world.check_key(one, FULL_KEY)


def ends(bucket):
    heads = (head for cell in bucket.cells.values() for state in cell.states for head in cell.heads(state))
    return [head.written[1] + SHORT + SLACK for head in heads if head.ttl == SHORT]


@step(1, lambda world: [bucket for bucket in world.buckets() if ends(bucket)], bears_outage=True)
def await_expiry(world, bucket):
    time.sleep(max(0, max(ends(bucket)) - time.time()))
    world.check_bucket(bucket)
