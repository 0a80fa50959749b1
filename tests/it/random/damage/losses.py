"""What the product has reported as lost, and what the damage can explain. A loss is accepted only if it is both."""
import datetime
import math

# The doctor's times have milliseconds.
ROUNDING_SECONDS = 0.002


class Losses:
    def __init__(self, partition_of):
        self.partition_of = partition_of
        self.entries = []  # as `doctor --accept-loss --json` prints them
        self.is_anything_reported = False

        self.plausible_keys = set()
        self.plausible_buckets = set()
        self.is_control_plausible = False

        self.suffered = set()  # the keys whose loss was accepted

    def allow_keys(self, keys):
        self.plausible_keys |= keys

    def allow_definitions(self, buckets):
        self.is_control_plausible = True
        self.plausible_buckets |= buckets

    def report(self, entries):
        self.entries += entries

    def report_unnamed(self):
        """A command has given up data that it cannot name, such as what only other machines had."""
        self.is_anything_reported = True

    def is_control_reported(self):
        return self.is_anything_reported or any(entry["kind"] == "control" for entry in self.entries)

    def is_reported(self, bucket, name, key, is_absent):
        return self.is_anything_reported or any(self.covers(entry, bucket, name, key, is_absent) for entry in self.entries)

    def is_plausible(self, bucket, name):
        return (bucket, name) in self.plausible_keys

    def covers(self, entry, bucket, name, key, is_absent):
        if entry["kind"] == "writes":
            began, ended = key.written
            return (seconds(entry["after"], -math.inf) <= ended + ROUNDING_SECONDS
                    and began - ROUNDING_SECONDS <= seconds(entry["before"], math.inf))
        if entry["kind"] == "control":
            return False

        # A hidden bucket has keys and partitions of its own.
        if entry.get("part_of") == bucket:
            return True
        if entry["bucket"] != bucket:
            return False
        if entry["kind"] == "key":
            return entry["key"] == name

        if self.partition_of(bucket, name) not in entry["partitions"]:
            return False
        if entry["may_be_outdated"]:
            return True
        if not is_absent:
            return False

        absent = entry.setdefault("absent", set())
        absent.add(name)
        return entry["missing"] is None or len(absent) <= entry["missing"]


def seconds(time, default):
    return datetime.datetime.fromisoformat(time).timestamp() if time else default
