"""The kinds of files in a data directory, and the damage that they can get."""
import collections
import os
import re
import shutil
import struct
import subprocess
from pathlib import Path

# The first pattern that matches a file's path gives its kind. The layout is in docs/internals/design.md.
FILE_KINDS = {
    "journal-segment": r"journal/\d+\.seg",
    "journal-superblock": r"journal/superblock",
    "journal-marks": r"journal/marks",
    "journal-memory": r"journal/memory",
    "journal-clock": r"journal/clock",
    "control-segment": r"control/\d+\.seg",
    "control-superblock": r"control/superblock",
    "control-snapshot": r"control/snapshot",
    "control-copy": r"control\.copy",
    "table": r"index/db/keyspaces/1/tables/\d+",
    "table-list": r"index/db/keyspaces/1/(current|v\d+)",
    "summaries": r"index/db/(summaries|due.*)",
    "engine-file": r"index/db/.*",
    "chunks": r"index/chunks/.*",
    "hints": r"index/hints.*",
    "field-table": r"index/fields/keyspaces/1/tables/\d+",
    "field-file": r"index/fields/.*",
    "identity": r"identity/.*",
    "app-cache": r"app/.*",
    "black-box": r"(blackbox|crashes)/.*",
    "other-file": r".*",
}
DIRECTORY_KINDS = {
    "journal-directory": "journal",
    "control-directory": "control",
    "index-directory": "index",
    "field-directory": "index/fields",
}
KINDS = [*FILE_KINDS, *DIRECTORY_KINDS]
DATA_KINDS = ["journal-segment", "table", "control-segment", "chunks"]
# Successive rounds take their first damage from here.
KINDS_IN_TURN = [kind for pair in zip(KINDS, DATA_KINDS * len(KINDS)) for kind in pair]
# With their weights. A flip or a cut has many places to hit, and the others have one.
OPERATIONS = {"flip": 4, "cut": 3, "delete": 2, "put-back": 2}

SEGMENT_HEADER_BYTES = GROUP_HEADER_BYTES = 64
Damage = collections.namedtuple("Damage", "kind operation path before after")
Group = collections.namedtuple("Group", "offset content")


def kind_of(path):
    return next(kind for kind, pattern in FILE_KINDS.items() if re.fullmatch(pattern, path))


def files(data, kind):
    """The paths of this kind, relative to the data directory."""
    paths = (str(Path(parent, name).relative_to(data)) for parent, _, names in os.walk(data) for name in names)
    return sorted(path for path in paths if kind_of(path) == kind and Path(data, path).is_file())


def used_bytes(file):
    """A file's content without the zeros of its preallocated rest; empty if there is no such file."""
    block, content = 1 << 16, bytearray()
    if not file.is_file():
        return b""

    with open(file, "rb") as stream:
        while (read := stream.read(block)) and read != bytes(block):
            content += read
    return bytes(content.rstrip(b"\0"))


def groups(segment):
    """The commit groups in the used bytes of a journal's segment; see `store::journal::format`."""
    found, offset = [], SEGMENT_HEADER_BYTES
    while segment[offset:offset + 4] == b"RFG1":
        body_bytes, = struct.unpack_from("<I", segment, offset + 4)
        end = offset + GROUP_HEADER_BYTES + (body_bytes + 7) // 8 * 8
        found.append(Group(offset, segment[offset:end].rstrip(b"\0")))
        offset = end
    return found


def copy_directory(source, target):
    subprocess.run(["cp", "--archive", "--sparse=always", source, target], check=True)


def put_back_directory(copy, target):
    shutil.rmtree(target)
    copy_directory(copy, target)


class Disk:
    """The data directory of one machine. `older` is a copy of it from before its last orderly stop."""

    def __init__(self, data, older):
        self.data, self.older = Path(data), Path(older)
        self.damages = []

    def damage_somehow(self, rng, kind, is_running, has_peers):
        """Tries the operations in a random order, until one is possible."""
        for operation in dict.fromkeys(rng.sample(list(OPERATIONS), sum(OPERATIONS.values()), counts=OPERATIONS.values())):
            if damage := self.damage(rng, kind, operation, is_running, has_peers):
                return damage
        return None

    def damage(self, rng, kind, operation, is_running, has_peers):
        """Returns None if no file of this kind can get that damage."""
        if kind in DIRECTORY_KINDS:
            paths = [DIRECTORY_KINDS[kind]] if operation in ("delete", "put-back") and not is_running else []
        else:
            paths = files(self.data, kind)

        paths = [path for path in paths if self.is_possible(operation, path)
                 and self.is_detectable(kind, operation, path, has_peers)]
        if not paths:
            return None

        # A journal's spare segment has no groups, and matters less than the others.
        weights = [5 if groups(used_bytes(self.data / path)) else 1 for path in paths]
        path, = rng.choices(paths, weights)
        file = self.data / path

        before = used_bytes(file)
        self.apply(rng, operation, path, before)
        self.damages.append(Damage(kind, operation, path, before, used_bytes(file)))
        return self.damages[-1]

    def is_possible(self, operation, path):
        file, older = self.data / path, self.older / path
        if any(Path(path).is_relative_to(it.path) or Path(it.path).is_relative_to(path) for it in self.damages):
            return False
        if operation == "put-back":
            return older.exists() and file.exists() and (file.is_dir() or used_bytes(older) != used_bytes(file))
        return file.exists() if operation == "delete" else bool(used_bytes(file))

    def is_detectable(self, kind, operation, path, has_peers):
        """docs/reference/reliability.md lists what nothing can detect."""
        if has_peers:
            return True

        # Without peers, only a journal's own files can show that it has gone back.
        if operation == "put-back" and kind in ("journal-directory", "control-directory"):
            return False
        neighbours = [it.operation for it in self.damages if Path(it.path).parts[0] == Path(path).parts[0]]
        return not neighbours or "put-back" not in [operation, *neighbours]

    def apply(self, rng, operation, path, content):
        file = self.data / path
        if operation == "flip":
            offset = choose_offset(rng, content)
            with open(file, "r+b") as stream:
                stream.seek(offset)
                stream.write(bytes([content[offset] ^ 1 << rng.randrange(8)]))
        elif operation == "cut":
            os.truncate(file, rng.choice([0, len(content) - 1, *[choose_offset(rng, content)] * 3]))
        elif operation == "delete" and file.is_dir():
            shutil.rmtree(file)
        elif operation == "delete":
            file.unlink()
        elif file.is_dir():
            put_back_directory(self.older / path, file)
        else:
            shutil.copyfile(self.older / path, file)


def choose_offset(rng, content):
    """Draws the same count of numbers for any content, because sizes differ a little between two runs of a seed."""
    fraction, within, is_recent = rng.random(), rng.random(), rng.random() < 0.5

    # Damage to a journal's last group looks like a write that a power cut has torn.
    if candidates := groups(content)[:-1]:
        # By group, or the chunks of files would get nearly all hits. Only recent groups are not in the tables yet.
        candidates = candidates[-len(candidates) // 6:] if is_recent else candidates
        group = candidates[int(fraction * len(candidates))]
        return group.offset + int(within * len(group.content))
    if groups(content):
        return int(fraction * SEGMENT_HEADER_BYTES)

    # A superblock is mostly padding.
    offsets = [offset for offset, byte in enumerate(content) if byte]
    return offsets[int(fraction * len(offsets))]
