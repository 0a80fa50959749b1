"""A job's delay, lease and TTL end while other steps run. Nothing waits for them: there is one take after each step.

A take is judged by when it began and ended, so a slow machine only widens what is allowed.
"""
import time

from model import SHORT, SLACK
from nodes import parse, require
from queues import InDoubt
from world import AFTER_STEP, TRAITS

TRAITS["deadlines"] = "jobs whose delay, lease or TTL ends"
NAME = "errands"
PATH = f"/v1/queue/{NAME}"


def take_when_due(world, site, group, wanted, since):
    """`wanted` is an id and a try. Its wait began within the span `since`. Returns the receipt and the take's span."""
    while True:
        node, begin = world.via(site), time.time()
        answer = node.ask("POST", f"{PATH}/take?group={group}&lease={SHORT}s", expect=(200, 504), retry=(503,))
        if answer.status == 504:
            raise InDoubt
        end = time.time()
        for job in parse(answer.body)["jobs"]:
            require((job["id"], job["try"]) == wanted, f"{node.name} hands out {job}, not {wanted}")
            require(end > since[0] + SHORT - SLACK, f"{node.name} hands out {wanted} after {end - since[0]:.1f} s")
            return job["receipt"], (begin, end)
        require(begin < since[1] + SHORT + SLACK, f"{node.name} keeps {wanted} after {begin - since[1]:.1f} s")
        yield True


def follow_group(world, site, group):
    """The first job is delayed and loses two leases. The second expires behind it, so the third comes next."""
    def put(terms):
        return parse(world.via(site).ask("POST", f"{PATH}?group={group}&{terms}", {}, {"Idempotency-Key": terms}).body)

    world.say(f"deadlines: put {group} at the {site}")
    begin = time.time()
    first, second, third = (put(terms)["id"] for terms in (f"delay={SHORT}s&tries=2", f"ttl={SHORT}s", "ttl=1d"))
    stale, span = yield from take_when_due(world, site, group, (first, 1), (begin, time.time()))
    _, span = yield from take_when_due(world, site, group, (first, 2), span)
    world.via(site).ask("POST", f"{PATH}/done", {"receipt": stale}, expect=(409,))
    receipt, _ = yield from take_when_due(world, site, group, (third, 1), span)
    world.via(site).ask("POST", f"{PATH}/done", {"receipt": receipt})
    told = {job["id"]: job.get("cause") for job in world.via(site).get(f"{PATH}/jobs?group={group}")["jobs"]}
    require(told == {first: "abandoned", second: "expired"}, f"{group} of the {site} ends as {told}")
    world.counts["(groups whose deadlines ended)"] += 1


@AFTER_STEP.append
def meet_deadlines(world):
    notes = world.notes["deadlines"]
    if world.has("deadlines") and not notes and world.is_whole() and world.random.random() < 0.1:
        site = world.random.choice([world.office, *world.sites])
        world.via(site).ask("PUT", f"/v1/buckets/{NAME}", {"kind": "queue"})
        site.agree()
        notes["moves"] = follow_group(world, site, f"step-{world.number}")
    try:
        if notes and not next(notes["moves"], False):
            notes.clear()
    except InDoubt:
        world.counts["(groups given up after a 504)"] += 1
        notes.clear()
