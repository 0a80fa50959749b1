"""Files are uploaded, deleted and read in ranges. Their buckets share the steps of all buckets, and the backups."""
import contextlib
import socket
import threading
import time

from model import MIB, Change, Part
from nodes import HOST, PATIENCE, require
from values import BINARY, delete_key, put_value
from world import brief, file_etag, require_among, step

CHUNK = 1 << 16
KEY_BYTES_MAX = 1000


def stored_keys(bucket):
    return [key for key in sorted(bucket.cells) if bucket.cells[key].surely_has(lambda part: True)]


def some_key(world, bucket):
    return world.random.choice([world.key()[:KEY_BYTES_MAX], *stored_keys(bucket)[:1]])


def some_file(world, size=None):
    random = world.random
    size = size or random.choice([0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK, random.randrange(2 * MIB), MIB + 1])
    return random.choice([BINARY, "text/plain", "application/zip"]), random.randbytes(size)


def filled(world):
    return [bucket for bucket in world.buckets("file") if stored_keys(bucket)]


@contextlib.contextmanager
def unfinished_upload(world, node, bucket, key, file):
    """Sends a part of a file, and gives the connection and the other bytes."""
    sent = world.random.choice([0, CHUNK, len(file[1]) // 2, len(file[1]) - 1])
    world.say(f"{node.name}: {sent} bytes of {brief(file[1])} to {brief(key)}")
    head = (f"PUT {world.path(bucket, key)} HTTP/1.1\r\nHost: {HOST}:{node.port}\r\nContent-Type: {file[0]}\r\n"
            f"Authorization: Bearer {node.token}\r\nContent-Length: {len(file[1])}\r\n\r\n")
    bucket.cells[key] = bucket.cell(key)  # so that the key is checked from now on
    with socket.create_connection((HOST, node.port), PATIENCE) as connection:
        with contextlib.suppress(ConnectionError):  # a busy machine refuses early
            connection.sendall(head.encode() + file[1][:sent])
        world.check_key(bucket, key)
        yield connection, file[1][sent:]


@step(10, lambda world: world.buckets("file"), bears_outage=True)
def put_file(world, bucket):
    for _ in range(world.random.randint(1, 4)):
        key = some_key(world, bucket)
        put_value(world, bucket, key, some_file(world))
        world.check_key(bucket, key)


@step(2, filled, bears_outage=True)
def delete_file(world, bucket):
    delete_key(world, bucket, some_key(world, bucket))


@step(3, lambda world: world.buckets("file"), bears_outage=True)
def break_upload(world, bucket):
    """It changes nothing, and its cleanup takes no chunk from a whole upload of the same bytes."""
    node, key, file = world.via(bucket.site), some_key(world, bucket), some_file(world, 5 * CHUNK + 7)
    with unfinished_upload(world, node, bucket, key, file):
        if world.random.random() < 0.3:
            put_value(world, bucket, key, file)
    node.ask("PUT", f"{world.path(bucket, key)}?sha256={'0' * 64}", file[1], expect=(422,))
    node.ask("PUT", world.path(bucket, key), file[1], {"If-Match": file_etag(b"never stored")}, expect=(412,))
    world.check_key(bucket, key)


@step(1, lambda world: [bucket for bucket in world.buckets("file") if bucket.site is world.office and bucket.n == 3])
def kill_upload(world, bucket):
    """A machine dies near the end of an upload to it or to another one. It stays down during the next steps."""
    world.office.rest()
    node, key, file = world.via(world.office), some_key(world, bucket), some_file(world, MIB + 7)
    victim, status = world.random.choice([node, world.via(world.office)]), b""
    killer = threading.Timer(world.random.random() / 30, victim.kill)
    with unfinished_upload(world, node, bucket, key, file) as (connection, rest):
        world.say(f"the rest, and kill {victim.name}")
        killer.start()
        try:
            with contextlib.suppress(ConnectionError), connection.makefile("rb") as answer:
                connection.sendall(rest)
                status = answer.readline()[9:12]
        finally:
            killer.join()
    require(status in (b"200", b"503", b"504") or not status and victim is node, f"{bucket}: the upload gets {status}")
    if status != b"503":
        bucket.cells[key].apply(Change([Part("value", file)]), (0, 0), is_sure=status == b"200")
    world.check_key(bucket, key)
    # The uploader repeats it in any case, so that the next steps do not depend on the answer.
    put_value(world, bucket, key, file)
    world.check_key(bucket, key)


@step(4, filled, bears_outage=True)
def read_ranges(world, bucket):
    """The ETag says which version a range must be of, in case an upload is in doubt."""
    random, key = world.random, world.random.choice(stored_keys(bucket))
    versions = {file_etag(body): body for (_, body), in bucket.contents(key, time.time())}
    size = max(map(len, versions.values()))
    places = [0, 1, CHUNK - 1, CHUNK, max(size - 1, 0), size, random.randint(0, size)]
    for node in bucket.site.up() * 3:
        first, last = sorted(random.choices(places, k=2))
        asked, part = random.choice([(f"{first}-{last}", slice(first, last + 1)), (f"{first}-", slice(first, None)),
                                     (f"-{last + 1}", slice(-last - 1, None))])
        known = random.choice([None, None, min(versions), file_etag(b"never stored")])
        headers = {"Range": f"bytes={asked}"} | ({"If-Range": known} if known else {})
        answer = node.ask("GET", world.path(bucket, key), None, headers, expect=(200, 206, 416))
        etag, what = answer.headers["ETag"], f"{bucket} key {brief(key)} with {headers} through {node.name}"
        require(etag in versions, f"{what} has the ETag {etag}, not one of {sorted(versions)}")
        body = versions[etag]
        if known not in (None, etag) or not body and asked.startswith("-"):
            wanted = 200, None
        elif span := range(len(body))[part]:
            wanted, body = (206, f"bytes {span[0]}-{span[-1]}/{len(body)}"), body[part]
        else:
            wanted = 416, f"bytes */{len(body)}"
        found = answer.status, answer.headers["Content-Range"]
        require(found == wanted, f"{what} gets {found}, not {wanted}")
        if answer.status != 416:
            require_among(answer.body, [body], what)
