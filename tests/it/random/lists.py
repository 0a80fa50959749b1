"""Lists within a prefix, in both directions, and queries of an index. They follow each full list of a bucket."""
import re
import time

from nodes import require
from world import AFTER_LIST, TRAITS, brief, loosely, require_among, rows, value_in

TRAITS["indexes"] = "an index on the field `n` of buckets that have been listed"
HAS_NUMBER = re.compile(rb'\{"n":\d+\}')


def check(world, bucket, query, is_due):
    """Each row must be a possible content of its key. `is_due` says which keys must be there if they have a value."""
    node, begin = world.via(bucket.site), time.time()
    found = list(rows(node, f"/v1/kv/{bucket.name}?values=true&{query}", "keys"))
    listed = {key: tuple(map(value_in, row.get("siblings") or [row])) for key, row in found}

    for key in sorted({*listed, *bucket.cells}):
        contents = bucket.contents(key, begin)
        if key in listed or is_due(key, contents):
            require_among(loosely(listed.get(key, ())), set(map(loosely, contents)), f"{bucket} {brief(key)} in {query}")
    return [key for key, _ in found]


@AFTER_LIST.append
def check_narrow_lists(world, bucket):
    is_by_prefix = world.via(bucket.site).get(f"/v1/buckets/{bucket.name}")["partition_by"] == "prefix"
    for name, holds in ("", True), (" with a sink", bucket.notes.get("sinks")), (" at two sites", bucket.name in world.linked):
        world.counts[f"(lists by prefix{name})"] += bool(is_by_prefix and holds)

    for query in "prefix=a/&limit=1", "prefix=a/&reverse=true", "from=a/a&before=a/z":
        keys = check(world, bucket, query, lambda key, _: key.startswith(b"a/"))
        expected = sorted({key for key in keys if key.startswith(b"a/")}, reverse="reverse" in query)
        require(keys == expected, f"{bucket} lists {keys} for {query}")

    if world.has("indexes") and world.is_whole() and bucket.kind in ("lww", "strong"):
        world.via(bucket.site).ask("PUT", f"/v1/buckets/{bucket.name}/indexes/n", {"field": "/n", "type": "number"})
        bucket.site.agree()
        check(world, bucket, "index=n", lambda _, contents: all(HAS_NUMBER.fullmatch(it[0][1]) for it in contents if it))
        world.counts["(queries of buckets by prefix)"] += is_by_prefix
