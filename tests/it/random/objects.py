"""The app's objects, their timers, and a consumer. They follow the steps of apps.py, so that known seeds replay.

Their buckets share no other steps, because only methods may write there.
"""
import dataclasses
from urllib.parse import quote

from nodes import eventually, parse, require
from world import TRAITS

TRAITS["objects"] = "calls and timers of the app's objects, and its consumer"
IDS = ["plain", "../a b", "grüß\n", "k" * 1024]
MANIFEST = """objects.Tree.bucket = "trees"
buckets.fruit = {}
sinks.harvest = { buckets = ["fruit"], to = "app:harvest" }
"""
CODE = """export const Tree = {
  initial: { rings: [] },
  grow(me, ring) {
    me.state.rings.push(ring);
    return { version: "%(version)s", rings: me.state.rings };
  },
  rot(me) {
    me.state.rings.push("rotten");
    me.wakeAt = me.now;
    me.put("fruit", "rotten", 1);
    throw new Error("as asked");
  },
  bloom(me, ms) {
    me.wakeAt = me.now + ms;
  },
  wake(me) {
    me.state.rings.push("ripe");
    me.put("fruit", me.id, me.id);
  },
};

export async function harvest(events, ctx) {
  for (const { subject } of events) await ctx.call("Tree", subject, "grow", "picked", { once: subject });
}
"""
# The rings of an object whose timer waits, has fired, and has reached the consumer.
STAGES = WAITING, RIPE, PICKED = [], ["ripe"], ["ripe", "picked"]


@dataclasses.dataclass
class Tree:
    rings: list[int] = dataclasses.field(default_factory=list)
    doubts: set[int] = dataclasses.field(default_factory=set)  # each may show once, at any time
    last_once: tuple[str, int, dict] | None = None  # the key, its argument and its result

    def check(self, rings: list, what: str) -> None:
        sure = [ring for ring in rings if ring not in self.doubts]
        require(sure == self.rings and len(set(rings)) == len(rings), f"{what} has {rings}, but the model is {self}")


def call(node, name: str, method: str, argument=None, once: str | None = None, **more) -> dict:
    body = {"class": "Tree", "id": name, "method": method, "argument": argument, "once": once}
    return parse(node.ask("POST", "/v1/app/call", body, **more).body)


def stored_rings(node, name: str) -> list:
    """From the bucket, which also serves while there is no app."""
    status, body, _ = node.ask("GET", f"/v1/kv/trees/{quote(name, safe='')}", expect=(200, 404))
    return parse(body)["state"]["rings"] if status == 200 else []


def use(world, site, version: str) -> None:
    """Nothing waits for the timer, so that it meets the next steps."""
    if not world.has("objects"):
        return
    name = world.random.choice(IDS)
    for once in world.random.sample([None, f"step-{world.number}"], 2):
        grow(world, site, name, once, version)
    # One throw for each version is too few for a rollback.
    if version not in site.notes["throws"]:
        site.notes["throws"][version] = code = call(world.via(site), name, "rot", expect=(500,))["code"]
        require(code == "method_failed", f"a throw gives {code}")
    timer, ms = f"timer-{world.number}", world.random.choice([0, 500, 2000])
    world.say(f"objects: {name!r:.20} grows, and {timer} is due in {ms} ms")
    call(world.via(site), timer, "bloom", ms, once="bloom")
    site.notes["timers"][timer] = WAITING
    world.counts["(timers of objects)"] += 1
    check(site, has_app=True)


def grow(world, site, name: str, once: str | None, version: str) -> None:
    tree, ring, node = site.notes["trees"].setdefault(name, Tree()), world.random.getrandbits(48), world.via(site)
    answer = call(node, name, "grow", ring, once, **{} if once else {"expect": (200, 504), "retry": (503,)})
    if answer.get("outcome") == "unknown":
        tree.doubts.add(ring)
        return
    result, what = answer["result"], f"the result of {name!r:.20} through {node.name}"
    tree.rings.append(ring)
    tree.check(result["rings"], what)
    require(result["version"] == version, f"{what} is of version {result['version']}, not {version}")
    if once:
        tree.last_once = once, ring, result


def check(site, has_app: bool) -> None:
    for node in site.up() if site.notes["trees"] else []:
        for name, tree in site.notes["trees"].items():
            what = f"the object {name!r:.20} through {node.name}"
            once, ring, first = tree.last_once
            again = call(node, name, "grow", ring, once, expect=(200 if has_app else 404,))
            require(not has_app or again["result"] == first, f"{what} answers a repeat with {again}, not {first}")
            call(node, name, "grow", "another", once, expect=(409 if has_app else 404,))
            tree.check(stored_rings(node, name), what)
        node.ask("GET", "/v1/kv/fruit/rotten", expect=(404,))
    check_timers(site, WAITING)


def check_timers(site, least: list[str]) -> None:
    """No timer goes back to an earlier stage, or passes one twice."""
    node, timers = site.up()[0], site.notes["timers"]
    for name, seen in timers.items():
        rings, allowed = stored_rings(node, name), STAGES[max(len(seen), len(least)):]
        require(rings in allowed, f"{name} of the {site} has {rings}, not one of {allowed}")
        timers[name] = rings
        if rings == PICKED:
            fruit = node.ask("GET", f"/v1/kv/fruit/{name}", expect=(200, 404)).body
            require(fruit == name.encode(), f"the put of {name} at the {site} is {fruit}")


def await_timers(site) -> None:
    eventually(lambda: check_timers(site, PICKED))
