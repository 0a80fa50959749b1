"""The replacement of a site's authority. Its steps lie far apart, so that kills, links and restores come between them.

The line between the sites is plain HTTP, so a switch needs no new link here.
"""
import hashlib
import re
import ssl

from nodes import eventually, parse, require
from world import AFTER_RESTART, AFTER_STEP, AT_END, TRAITS

TRAITS["authority"] = "`ca prepare`, `switch`, `finish` and `cancel`"
ALL_STEPS = "prepare", "switch", "finish", "cancel"
NEXT_STEPS = {"prepare": ["switch", "switch", "cancel"], "switch": ["finish"]}


def trusted_by(node):
    """The digests of a machine's authorities. The first is the one in use."""
    certificates = re.findall("-----BEGIN.*?END CERTIFICATE-----", node.ask("GET", "/v1/ca").body.decode(), re.DOTALL)
    return [hashlib.sha256(ssl.PEM_cert_to_DER_cert(one)).hexdigest() for one in certificates]


def check(world, site):
    notes = site.notes["authority"]

    def check_node(node):
        status, trusted = node.get("/v1/ca/status"), trusted_by(node)
        require(status["step"] == notes["step"] and not status["unpinned"], f"{node.name} has {status}")
        require(not status["waiting_for"] or site.up() != site.nodes, f"{node.name} has {status}")
        require(trusted == notes["trusted"], f"{node.name} trusts {trusted}, not {notes['trusted']}")
    for node in site.up() if notes else ():
        eventually(lambda: check_node(node))


AFTER_RESTART.append(check)


@AFTER_STEP.append
def replace_authority(world):
    """A machine that is down must do the step when it is back."""
    if not world.has("authority") or world.random.random() < (0.85 if world.is_whole() else 0.7):
        return
    site = world.random.choice([world.office, *world.sites]) if world.is_whole() else world.office
    node, notes = world.via(site), site.notes["authority"]
    last, before = notes.get("step"), notes.get("trusted") or trusted_by(node)
    allowed = NEXT_STEPS.get(last, ["prepare"])
    step = world.random.choice(allowed)
    wrong = world.random.choice([one for one in ALL_STEPS if one not in (last, *allowed)])
    node.ask("POST", f"/v1/ca/{wrong}", expect=(409,))
    world.say(f"{node.name}: ca {step}")
    if world.is_whole():
        status = parse(node.command("ca", step, "--json"))
    else:
        status = node.get("/v1/ca/status")
        if status["unpinned"] or status["waiting_for"] and step != "cancel":
            node.ask("POST", f"/v1/ca/{step}", expect=(409,))
            return
        status = parse(node.ask("POST", f"/v1/ca/{step}").body)
        require(status["waiting_for"], f"`ca {step}` is complete although a machine is down")
    new = re.sub("sha256|[^0-9a-f]", "", status["new_fingerprint"].lower())
    trusted = {"prepare": [*before, new], "switch": before[::-1], "finish": [new], "cancel": before[:1]}
    notes.update(step=step, trusted=trusted[step])
    world.counts[f"(ca {step})"] += 1
    check(world, site)


@AT_END.append
def all_trust_the_same(world):
    for site in world.sites:
        check(world, site)
