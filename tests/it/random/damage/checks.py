"""Compares what a site serves with the model."""
import itertools

from damage.buckets import TOWNS, UNREADABLE, Files, Reminders, Unreadable, fetch
from nodes import parse, require
from overlap.threads import ensure


class Checks:
    def __init__(self, site, model, losses):
        self.site, self.host, self.model, self.losses = site, site.host, model, losses

    def read(self, node, bucket, query=""):
        """The value of each key that was ever written."""
        def read_key(name):
            try:
                return bucket.read(node, name, query)
            except Unreadable:
                return UNREADABLE

        return {name: self.host.wait_for("answer", lambda: read_key(name)) for name in self.model.keys[bucket.name]}

    def readable_values(self, node):
        """Checks the keys that can be read, and returns the others."""
        unreadable = []
        for bucket in self.model.buckets.values():
            found = self.read(node, bucket)
            unreadable += [(bucket, name) for name, value in found.items() if value == UNREADABLE]
            self.model.reconcile(bucket, {name: value for name, value in found.items() if value != UNREADABLE}, self.losses)
        return unreadable

    def everything(self, node):
        self.definitions(node)
        unreadable = [name for _, name in self.readable_values(node)]
        ensure("unreadable", not unreadable, f"{node.name} cannot read {len(unreadable)} keys: {unreadable[:3]}")
        for bucket in self.model.buckets.values():
            self.lists(node, bucket)

    def lists(self, node, bucket):
        values = self.model.values(bucket)
        listed = self.host.wait_for("answer", lambda: bucket.listed(node))
        if listed is not None:
            ensure("misplaced", listed <= values.keys(), f"`{bucket.name}` also lists {sorted(listed - values.keys())[:3]}")
            ensure("lost", listed == values.keys(), f"`{bucket.name}` does not list {sorted(values.keys() - listed)[:3]}")

        for town in TOWNS if bucket.has_index else ():
            expected = {name for name, value in values.items() if town in bucket.towns(value)}
            found = self.host.wait_for("index", lambda: bucket.listed(node, f"&index=town&equals={town}"))
            ensure("index", found == expected, f"at {node.name}, the index of `{bucket.name}` finds {len(found & expected)} "
                                               f"of {len(expected)} values for {town}, and {len(found - expected)} others")

    def local_copies(self):
        """A quorum would hide what one machine lacks."""
        def require_own_copy(node, bucket):
            found = self.read(node, bucket, "?consistency=local")
            wrong = [name for name, value in found.items() if value != self.model.value(bucket, name)]
            require(not wrong, f"the copy of `{bucket.name}` on {node.name} is wrong in {len(wrong)} keys: {wrong[:3]}")

        buckets = [bucket for bucket in self.model.buckets.values() if bucket.has_local_reads]
        for node, bucket in itertools.product(self.site.machines, buckets):
            self.host.wait_for("heal", lambda: require_own_copy(node, bucket))

        # A query has no `consistency`, but with r = 1 it uses only the index of the machine that gets it.
        self.set_read_quorum(buckets, 1)
        for node, bucket in itertools.product(self.site.machines, buckets):
            self.lists(node, bucket)
        self.set_read_quorum(buckets, 2)

    def set_read_quorum(self, buckets, r):
        for bucket in buckets:
            self.site.machines[0].ask("PUT", f"/v1/buckets/{bucket.name}", bucket.options | {"r": r}, retry=(409, 503, 504))
        self.site.await_rest()

    def missing_definitions(self, node):
        """The buckets that are gone, and those that lack their index or their app."""
        def get(path):
            return parse(self.host.wait_for("answer", lambda: fetch(node, path, (200, 404))).body)

        def is_complete(bucket):
            if isinstance(bucket, Reminders):
                return get("/v1/app").get("versions") and len(get(f"/v1/buckets/{bucket.name}/indexes")["indexes"]) == 2
            return not bucket.has_index or get(f"/v1/buckets/{bucket.name}/indexes")["indexes"]

        kinds = {bucket["name"]: bucket["kind"] for bucket in get("/v1/buckets")["buckets"]}
        gone = [bucket for bucket in self.model.buckets.values() if bucket.name not in kinds]
        kept = [bucket for bucket in self.model.buckets.values() if bucket.name in kinds]
        for bucket in kept:
            ensure("misplaced", kinds[bucket.name] == bucket.kind, f"`{bucket.name}` has the kind {kinds[bucket.name]}")
        return gone, [bucket for bucket in kept if not is_complete(bucket)]

    def definitions(self, node):
        gone, incomplete = self.missing_definitions(node)
        ensure("lost", not gone, f"{node.name} lacks the buckets {[bucket.name for bucket in gone]}")
        ensure("lost", not incomplete, f"{node.name} lacks the index or the app of {[bucket.name for bucket in incomplete]}")

    def is_broken_file(self, bucket, name):
        """A file that has lost a chunk stays, until somebody uploads it again or deletes it."""
        key = self.model.keys[bucket.name][name]
        return (isinstance(bucket, Files) and self.losses.is_reported(bucket.name, name, key, is_absent=True)
                and self.losses.is_plausible(bucket.name, name))
