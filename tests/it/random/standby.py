"""Whatever the steps have left at the office, a new standby takes over with all of it."""
import copy

from apps import trust_vendor
from nodes import eventually, parse, require
from sites import unlink
from world import AT_END, TRAITS, Site

TRAITS["standby"] = "the switch to a standby at the end"


@AT_END.append
def a_standby_takes_over(world) -> None:
    """It comes last, because the office is closed afterwards."""
    if not world.has("standby"):
        return
    unlink(world, None)
    primary, node = world.office.nodes[0], world.node("standby", world.spare_ports)
    node.start()
    trust_vendor(world, node)

    node.command(*primary.command("standby", "invite").split()[1:])
    node.token = primary.token

    def can_take_over() -> None:
        status, body, _ = node.send("GET", "/v1/standby")
        require(status == 200 and parse(body)["followed_until"], f"the standby cannot take over: {body}")
    eventually(can_take_over)
    world.office.rest()
    node.command("standby", "switch")

    site = Site("standby", [node])
    for bucket in map(copy.copy, world.office.buckets.values()):
        bucket.site = site
        site.buckets[bucket.name] = bucket
        world.check_bucket(bucket)
