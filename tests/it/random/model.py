"""What each key may hold. It knows nothing of machines.

A write adds parts to a key and takes away parts that it has seen, so two sites merge by union. Where the outcome is
open, a key has several possible states.
"""
import dataclasses
import itertools
import json
import time
from typing import NamedTuple

JSON = "application/json"
MIB = 1 << 20
SHORT, LONG = 2, 86_400  # lifetimes in seconds: one that ends during a run, and one that does not
SLACK = 0.5  # how far the cluster's time may be from this program's
ALL = object()
ORDER = itertools.count()


@dataclasses.dataclass(eq=False)
class Part:
    """`op` is "value", "deleted" or "record" for a whole key, and "set", "add" or "put" for a field."""
    op: str
    value: object = None
    field: str = None
    order: float = 0
    ttl: int = None
    written: tuple = (0, 0)  # the earliest and the latest moment
    is_restored: bool = False

    def may_live(self, at):
        return not self.ttl or at < self.written[1] + self.ttl + SLACK

    def may_have_ended(self, at):
        return bool(self.ttl) and at > self.written[0] + self.ttl - SLACK


class Change(NamedTuple):
    """`clears` is ALL, or the fields whose parts it takes away; None stands for the key's own."""
    parts: list
    clears: object = ALL


class State(NamedTuple):
    kept: frozenset = frozenset()
    gone: frozenset = frozenset()

    def join(self, other):
        gone = self.gone | other.gone
        return State((self.kept | other.kept) - gone, gone)


def in_order(parts):
    return sorted(parts, key=lambda part: part.order)


def record_of(parts):
    bases, sums, sets = {}, {}, {}
    for part in in_order(parts):
        if part.op == "set":
            bases[part.field] = part.value
        elif part.op == "add":
            sums[part.field] = sums.get(part.field, 0) + part.value
        elif part.op == "put":
            sets[part.field] = sorted({*sets.get(part.field, ()), part.value})
    return bases | sets | {field: bases.get(field, 0) + total for field, total in sums.items()}


def as_content(record):
    """A content is a sorted tuple of (content type, bytes): empty for no value, longer for siblings."""
    return ((JSON, json.dumps(record, sort_keys=True).encode()),)


class Cell:
    """One key on one site. `doubts` are writes without an answer: each may show at any time, or never."""

    def __init__(self, kind):
        self.kind, self.states, self.doubts = kind, {State()}, set()

    def outcomes(self):
        states = set(self.states)
        for doubt in self.doubts:
            states |= {state.join(doubt) for state in states}
        return states

    def heads(self, state):
        """The parts that decide whether the key is there, and how long."""
        if self.kind == "map":
            return in_order(part for part in state.kept if part.op == "record")[-1:]
        parts = state.kept if self.kind == "siblings" else in_order(state.kept)[-1:]
        return [part for part in parts if part.op == "value"]

    def surely_has(self, test):
        """Whether such a part is there in every outcome, and will stay."""
        return all(any(head.ttl != SHORT for head in self.heads(state)) and any(map(test, state.kept))
                   for state in self.outcomes())

    def ever_had(self, test):
        return any(test(part) for state in self.outcomes() for part in state.kept | state.gone)

    def effects(self, change, span):
        """What a change made within this span of time does, as pairs of the state before and the difference."""
        for state in self.outcomes():
            heads = self.heads(state) if self.kind == "map" else []
            ways = [change.clears] if all(head.may_live(span[0]) for head in heads) else []
            if any(head.may_have_ended(span[1]) for head in heads):
                ways.append(ALL)  # a write to a record that has ended begins a new one
            for clears in ways:
                seen = (part for part in state.kept if clears is ALL or part.field in clears)
                yield state, State(frozenset(change.parts), frozenset(seen))

    def apply(self, change, span, is_sure):
        # A write in doubt may reach a strong or lww bucket late, and then replaces newer ones.
        order = next(ORDER) + (0 if is_sure or self.kind == "map" else 1e9)
        parts = [dataclasses.replace(part, order=order, written=span) for part in change.parts]
        effects = list(self.effects(change._replace(parts=parts), span))
        if is_sure:
            self.states = {state.join(effect) for state, effect in effects}
        else:
            self.doubts |= {effect for _, effect in effects}

    def statuses(self, change, span):
        """What a write may be answered, given the limits."""
        allowed = set()
        for before, effect in self.effects(change, span):
            after = before.join(effect).kept
            if self.kind == "map":
                allowed.add(422 if items(after) > max(1000, items(before.kept)) else 200)
                continue
            # Deleted and expired siblings take room until they are purged.
            for parts in after, [part for part in after if part.op == "value" and part.ttl != SHORT]:
                others = [part for part in parts if part not in change.parts]
                size = sum(len(part.value[1]) for part in others + change.parts if part.op == "value")
                allowed.add(409 if len(others) >= 64 else 413 if size >= 3 * MIB else 200)
        return allowed

    def contents(self, span):
        """What a read within this span of time may give."""
        for state in self.outcomes():
            heads = [head for head in self.heads(state) if head.may_live(span[0])]
            fates = [[head, None] if head.may_have_ended(span[1]) else [head] for head in heads]
            for chosen in itertools.product(*fates):
                if self.kind != "map":
                    yield tuple(sorted(head.value for head in chosen if head))
                    continue
                record = record_of(state.kept) if any(chosen) else None
                if record is not None:
                    yield as_content(record)
                if not record:  # concurrent removals of its last fields can take the record along
                    yield ()


def items(parts):
    """What counts against the limit of a record. A restore turns put elements into a plain list."""
    elements = sum(part.op == "put" and not part.is_restored for part in parts)
    return len({part.field for part in parts} - {None}) + elements


class Cells(dict):
    def __init__(self, kind):
        self.kind = kind

    def __missing__(self, key):
        return self.setdefault(key, Cell(self.kind))

    def restored(self):
        """The same values as new writes, without their past."""
        new = Cells(self.kind)
        for key, cell in self.items():
            states = cell.outcomes()
            parts = {part: dataclasses.replace(part, is_restored=True) for state in states for part in state.kept}
            new[key].states = {State(frozenset(map(parts.get, state.kept))) for state in states}
        return new


class Bucket:
    def __init__(self, site, name, kind, n=3, ttl=None, has_strong_field=False):
        self.site, self.name, self.kind, self.n, self.ttl = site, name, kind, n, ttl
        self.has_strong_field = has_strong_field
        self.cells, self.strong = Cells(kind), Cells("map")
        self.unsent = set()  # keys whose changes the other site may lack
        self.notes = {}  # for the features

    def __str__(self):
        return f"{self.site}/{self.name} ({self.kind})"

    def like(self, site, name):
        return Bucket(site, name, self.kind, self.n, self.ttl, self.has_strong_field)

    def restored(self, site, name):
        new = self.like(site, name)
        new.cells, new.strong = self.cells.restored(), self.strong.restored()
        # A record of only strong fields may come back with an empty merged half, which sinks and the link then see.
        empty = State(frozenset([Part("record", is_restored=True)]))
        for key in new.strong:
            if any(new.strong[key].contents((0, 0))):
                new.cells[key].states |= {state.join(empty) for state in new.cells[key].states}
        return new

    def cell(self, key):
        """For reading: unlike `cells[key]`, it does not note the key as used."""
        return self.cells.get(key) or Cell(self.kind)

    def contents(self, key, begin):
        """What a read may give that began then and has just ended."""
        merged = set(self.cell(key).contents((begin, time.time())))
        if key not in self.strong:
            return merged
        pairs = (one + other for one in merged for other in self.strong[key].contents((0, 0)))
        return {pair and as_content({k: v for _, body in pair for k, v in json.loads(body).items()}) for pair in pairs}


def merge(one, other):
    """Gives two cells what either has."""
    one.states = other.states = {mine.join(theirs) for mine in one.states for theirs in other.states}
    one.doubts, other.doubts = one.doubts | other.doubts, other.doubts | one.doubts
