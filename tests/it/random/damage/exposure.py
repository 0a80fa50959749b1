"""What a damage may cost a machine without peers. It is worked out from the files, and not from what the product says."""
from damage import disk

CHUNK_BYTES = 1 << 16


class Exposure:
    """Follows which writes each table holds, and which are only in the journal."""

    def __init__(self, model, data):
        self.model, self.data = model, data
        self.flushed = 0  # the serial of the last write before an orderly stop
        self.copied = 0  # the same for the older copy of the directory
        self.tables = {}  # by path, the lowest and the highest serial that a table can hold

    def observe(self, is_flushed):
        """Call it at each stop, and before a damage."""
        paths = disk.files(self.data, "table")

        # Only a compaction removes tables, and their content is then in the new ones.
        compacted = [self.tables.pop(path) for path in self.tables.keys() - paths]
        lowest = min([self.flushed + 1, *(lowest for lowest, _ in compacted)])
        for path in paths:
            self.tables.setdefault(path, (lowest, self.model.serial))

        if is_flushed:
            self.flushed = self.model.serial

    def keys(self, damage):
        """The keys whose last write may have existed only in the damaged bytes."""
        if damage.kind == "table":
            return self.written_between(*self.tables[damage.path])
        if damage.kind == "index-directory":
            return self.model.written_since(self.copied if damage.operation == "put-back" else 0)
        if damage.kind == "journal-directory":
            return self.model.written_since(self.flushed)
        if damage.kind == "journal-segment":
            return self.model.written_since(self.flushed) & self.named_in(destroyed_groups(damage))
        if damage.kind == "chunks":
            return self.named_in(destroyed_chunks(damage))
        return set()

    def definitions(self, damage):
        """The buckets whose definition may be lost, or None if the control state is intact."""
        if damage.kind in ("control-snapshot", "control-directory"):
            return set(self.model.buckets)
        if damage.kind == "control-segment" and (content := destroyed_groups(damage)):
            return {name for name in self.model.buckets if name.encode() in content}
        return None

    def written_between(self, lowest, highest):
        return self.model.select(lambda _, key: lowest <= key.serial <= highest)

    def named_in(self, content):
        return self.model.select(lambda name, _: name.encode() in content)


def destroyed_groups(damage):
    return b"".join(group.content for group in disk.groups(damage.before)
                    if not damage.after.startswith(group.content, group.offset))


def destroyed_chunks(damage):
    """The changed bytes with their surroundings, because a chunk file shows no borders."""
    before, after = damage.before, damage.after
    changed = [offset for offset in range(0, len(before), 512) if before[offset:offset + 512] != after[offset:offset + 512]]
    return before[max(0, changed[0] - CHUNK_BYTES):changed[-1] + CHUNK_BYTES]
