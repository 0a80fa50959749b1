"""What each key must hold. A value is any comparable description of the content, and None means that there is none."""
import collections
import copy

from overlap.threads import Breach


class Key:
    def __init__(self):
        self.value = None
        self.history = [None]
        self.serial = 0  # of its last write
        self.written = 0, 0  # the times between which that write happened

    def set(self, value):
        self.value = value
        self.history.append(value)


class Model:
    def __init__(self, clock):
        self.clock = clock
        self.buckets = {}  # by name, the `buckets.Bucket`s that exist
        self.keys = collections.defaultdict(dict)  # by the names of bucket and key
        self.serial = 0

    def snapshot(self):
        saved = copy.copy(self)
        saved.buckets, saved.keys = dict(self.buckets), copy.deepcopy(self.keys)
        return saved

    def next_serial(self):
        self.serial += 1
        return self.serial

    def value(self, bucket, name):
        key = self.keys[bucket.name].get(name)
        return key and key.value

    def values(self, bucket):
        return {name: key.value for name, key in self.keys[bucket.name].items() if key.value is not None}

    def acknowledge(self, bucket, name, value, began=0):
        key = self.keys[bucket.name].setdefault(name, Key())
        key.set(value)
        key.serial, key.written = self.next_serial(), (began, self.clock())

    def select(self, is_chosen):
        """The pairs of bucket and key name for which `is_chosen(name, key)` holds."""
        return {(bucket, name) for bucket, keys in self.keys.items() for name, key in keys.items() if is_chosen(name, key)}

    def written_since(self, serial):
        return self.select(lambda _, key: key.serial > serial)

    def empty(self, bucket):
        for key in self.keys[bucket].values():
            key.set(None)

    def restore_bucket(self, saved, name):
        """Keys that are newer than the backup stay in the model, so that the checks find them absent."""
        self.buckets[name] = saved.buckets[name]
        for key_name, key in self.keys[name].items():
            key.set(saved.value(saved.buckets[name], key_name))

    def reconcile(self, bucket, found, losses):
        """Compares a bucket's values with the model. Takes over the losses that are both reported and plausible."""
        violations = collections.defaultdict(list)
        for name, value in found.items():
            key = self.keys[bucket.name].get(name, Key())
            if value == key.value:
                continue

            if kind := classify(bucket, name, key, value, losses):
                violations[kind].append(f"{name} {describe(key.value, value)}")
            else:
                key.set(value)
                losses.suffered.add((bucket.name, name))

        for kind, keys in violations.items():
            raise Breach(kind, f"{len(keys)} of {len(found)} keys in `{bucket.name}`: {'; '.join(keys[:3])}")


def classify(bucket, name, key, value, losses):
    """The kind of violation, or None for a loss that the model accepts."""
    if value not in key.history:
        return "misplaced"
    if not losses.is_reported(bucket.name, name, key, is_absent=value is None):
        return "lost" if value is None else "returned" if key.value is None else "stale"
    if not losses.is_plausible(bucket.name, name):
        return "implausible"
    return None


def describe(expected, found):
    if found is None:
        return "is gone"
    if expected is None:
        return f"has no value in the model, but holds {found}"
    return f"holds {found} in place of {expected}"
