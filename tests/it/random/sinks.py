"""Pull sinks. A receiver that follows the rules of docs/guides/sinks.md must end with what the buckets hold."""
import base64
import datetime
import hashlib
import json
import time

from model import JSON
from nodes import BadAnswer, eventually, parse, require
from world import AFTER_STEP, AT_END, SENT_KINDS, TRAITS, brief, loosely, require_among, step

TRAITS["parking"] = "events of pull sinks that are parked and retried"


class Sink:
    def __init__(self, site, name, buckets):
        self.site, self.name, self.buckets, self.path = site, name, buckets, f"/v1/sinks/{name}"
        self.ids, self.versions, self.replaced, self.parked = set(), {}, set(), set()

    def __str__(self):
        return f"{self.site}/{self.name}"

    def receive(self, event):
        key = base64.b64decode(event["keybase64"]) if "keybase64" in event else event["subject"].encode()
        kind, value, ends = event.get("datacontenttype"), None, event.get("expirytime")
        if "data_base64" in event:
            value = kind, base64.b64decode(event["data_base64"])
        elif event["type"] == "ringfort.put":
            text = json.dumps(event["data"]) if kind == JSON else event["data"]
            is_too_much = kind == JSON and ("Infinity" in text or "[" * 51 in text)
            require(not is_too_much, f"{self} embeds JSON that some parsers refuse: {text:.99}", BadAnswer)
            value = kind, text.encode()
        require(event["id"] not in self.parked, f"{self} gives {event['id']}, which is parked", BadAnswer)
        self.ids.add(event["id"])
        self.replaced |= {(event["bucket"], key, version) for version in event.get("replaces", "").split()}
        ends = datetime.datetime.fromisoformat(ends).timestamp() if ends else float("inf")
        self.versions.setdefault((event["bucket"], key), {})[event["version"]] = value, ends

    def content(self, bucket, key, now):
        events = sorted(self.versions.get((bucket.name, key), {}).items())
        return tuple(value for version, (value, ends) in (events if bucket.kind == "siblings" else events[-1:])
                     if value and ends > now and (bucket.name, key, version) not in self.replaced)

    def pull(self, node):
        """Takes batches until there is none. After a 409 their events come again."""
        while True:
            got = parse(node.ask("POST", f"{self.path}/next?wait=0s&lease=5s", {}).body)
            if not got["batch"]:
                return
            for event in got["events"]:
                self.receive(event)
            node.ask("POST", f"{self.path}/done", {"batch": got["batch"]}, expect=(200, 204, 409))

    def check_parked(self, node):
        """They hold up no other event."""
        state, told = node.get(self.path), node.get(f"{self.path}/parked?limit=100")["parked"]
        ids = {row["id"] for row in told}
        require(ids == self.parked, f"{self} has parked {ids}, not {self.parked}")
        require((state["waiting"], state["parked"]) == (0, len(ids)), f"{self} has parked {ids}, but is {state}")

    def check_rest(self, node):
        state = node.get(self.path)
        require(not (state["waiting"] or state["parked"] or state["copying"] or state["silent"]), f"{self} is {state}")
        hours = node.get(f"{self.path}/balance")["hours"]
        told = [sum(int(hour[column]) for hour in hours) for column in ("changes", "delivered", "sum")]
        total = sum(int.from_bytes(hashlib.sha256(one.encode()).digest()[:4]) for one in self.ids)
        count = len(self.ids)
        require(told == [count, count, total], f"{self} gave {count} ids of sum {total}, but its balance is {hours}")

    def check_table(self):
        for bucket in self.buckets:
            for key in sorted({*bucket.cells, *(key for name, key in self.versions if name == bucket.name)}):
                cell, now = bucket.cell(key), time.time()
                # A write in doubt may be stored but not delivered, and then nothing tells what it has replaced.
                if not (cell.doubts and bucket.kind == "siblings"):
                    require_among(loosely(self.content(bucket, key, now)), set(map(loosely, cell.contents((now, now)))),
                                  f"{bucket} key {brief(key)} at the receiver of {self}")


def sinks(world):
    return list(world.notes["sinks"].values())


@step(1.5, lambda world: world.buckets(*SENT_KINDS) if len(sinks(world)) < 2 else [])
def create_sink(world, bucket):
    other = world.random.choice([other for other in world.buckets(*SENT_KINDS) if other.site is bucket.site])
    # As a third bucket, so that this step has the targets by which known seeds were chosen.
    strong = [one for one in world.buckets("strong") if one.site is bucket.site]
    third = world.random.sample(strong, min(1, len(strong)))
    name = next(name for name in ("erp", "archive") if name not in world.notes["sinks"])
    sink = world.notes["sinks"][name] = Sink(bucket.site, name, list(dict.fromkeys([bucket, other, *third])))
    world.say(f"{sink} for {', '.join(map(str, sink.buckets))}")
    world.via(sink.site).ask("PUT", sink.path, {"buckets": [one.name for one in sink.buckets], "to": "pull"})
    for one in sink.buckets:
        one.notes.setdefault("sinks", set()).add(name)
    sink.site.agree()
    world.counts["(sinks with a strong bucket)"] += len(third)


@step(2, sinks)
def drain_sink(world, sink):
    for bucket in sink.buckets:
        world.catch_up(bucket)
    node = world.via(sink.site)
    if sink.parked:
        eventually(lambda: (sink.pull(node), sink.check_parked(node)))
        node.command("sink", "retry", sink.name, "--all")
        sink.parked.clear()
    eventually(lambda: (sink.pull(node), sink.check_rest(node), sink.check_table()))


@step(1, sinks)
def remove_sink(world, sink):
    drain_sink(world, sink)
    world.via(sink.site).ask("DELETE", f"{sink.path}?accept_loss=true", if_done=(404,))
    for bucket in sink.buckets:
        bucket.notes["sinks"].remove(sink.name)
    del world.notes["sinks"][sink.name]
    sink.site.agree()


@AFTER_STEP.append
def park_an_event(world):
    """It stays parked until the next drain. No batch is open between the steps, so it cannot be on its way."""
    if not world.has("parking") or not world.is_whole() or not sinks(world) or world.random.random() < 0.9:
        return
    sink = world.random.choice(sinks(world))
    node = world.via(sink.site)
    waiting = {event["id"] for event in node.get(f"{sink.path}/waiting?limit=3")["waiting"]} - sink.ids
    if waiting and not sink.parked:
        world.say(f"{node.name}: park {min(waiting)} of {sink}")
        node.ask("POST", f"{sink.path}/park", {"ids": [min(waiting)]})
        sink.parked.add(min(waiting))
        world.counts["(events parked)"] += 1


@AT_END.append
def drain_all(world):
    for sink in sinks(world):
        drain_sink(world, sink)
