"""The link between office and plant. The office invites, and the plant calls it over the line."""
from buckets import remove
from model import LONG, SHORT, Bucket, merge
from nodes import parse, require
from values import delete_key
from world import SENT_KINDS, TRAITS, step

TRAITS["refused-links"] = "links that must be refused because of deletes, counters or lifetimes"


def surely(bucket, test=lambda part: True):
    return any(cell.surely_has(test) for cell in bucket.cells.values())


def ever(bucket, test):
    return any(cell.ever_had(test) for cell in bucket.cells.values())


def is_set_number(part):
    return isinstance(part.value, int) and (part.op == "set" or part.is_restored)


def is_add(part):
    return part.op == "add" and not part.is_restored


def blurs_merge(part):
    """What comes back depends on what has been purged, and a restored value has lost its place in time."""
    return part.op == "deleted" or part.ttl == SHORT or part.is_restored


def ask_link(world, name, is_refused=False, merges=False):
    world.say(f"link {name}" + " --merge" * merges + ", which must be refused" * is_refused)
    terms, refusal = {"buckets": sorted({name, *world.linked}), "direction": "both"}, (409,) * is_refused
    invite = terms | {"addresses": [world.line.url]}
    answer = world.via(world.office).ask("POST", "/v1/site/invite", invite, expect=(201, *refusal))
    if answer.status == 201:
        world.office.agree()
        terms |= {"invite": parse(answer.body)["line"].split()[-1], "merge": merges}
        # 502 is a line that broke; the same request finishes the link.
        world.via(world.plant).ask("POST", "/v1/site/link", terms, expect=refusal or (200, 201), retry=(502, 503, 504))
    world.linked |= set() if is_refused else {name}
    for site in world.sites:
        site.agree()
        shown = (site.nodes[0].get("/v1/site")["link"] or {"buckets": []})["buckets"]
        require(shown == sorted(world.linked), f"the {site} has linked {shown}, not {sorted(world.linked)}")
        if is_refused and name in site.buckets:
            world.check_bucket(site.buckets[name])


def complete_link(world, bucket, merges=False):
    ask_link(world, bucket.name, merges=merges)
    # A bucket that the link creates has no strong field.
    pair = [site.buckets.setdefault(bucket.name, Bucket(site, bucket.name, bucket.kind, bucket.n, bucket.ttl))
            for site in world.sites]
    vague = []
    for key in sorted(pair[0].cells.keys() & pair[1].cells.keys()):
        one, other = (side.cells[key] for side in pair)
        if one.ever_had(blurs_merge) or other.ever_had(blurs_merge):
            either = one.states | other.states
            merge(one, other)
            one.states = other.states = one.states | either
            vague += [key] * (bucket.kind != "lww")
    for side in pair:
        side.unsent = set(side.cells) - set(vague)
    world.cross()
    # An lww key has one side's value. Others may have any mix, so the operator clears them.
    for key in vague:
        delete_key(world, pair[0], key)


def unlinked(world):
    """A bucket that both sites have counts more: it needs the operator's decision."""
    return [bucket for bucket in world.buckets(*SENT_KINDS) if bucket.name not in world.linked and not world.line.is_cut
            for _ in range(4 if world.twin(bucket) else 1)]


@step(5, unlinked)
def link(world, bucket):
    """Where a refusal would depend on the moment of a purge, the operator goes straight to the remedy."""
    world.cross()
    twin, name, guards = world.twin(bucket), bucket.name, world.has("refused-links")
    pair = [bucket, twin] if twin else [bucket]
    if twin and twin.kind != bucket.kind:
        if twin.kind in SENT_KINDS:
            ask_link(world, name, is_refused=True)
    elif mortal := [one for one in pair if one.kind == "map" and (one.ttl or ever(one, lambda part: part.ttl))]:
        if guards and any(one.ttl or surely(one, lambda part: part.ttl == LONG) for one in mortal):
            ask_link(world, name, is_refused=True)
        return remove(world, mortal[0])
    elif not (twin and twin.cells and bucket.cells):
        return complete_link(world, bucket)
    elif surely(bucket) and surely(twin):
        ask_link(world, name, is_refused=True)
        if not any(ever(one, is_set_number) and ever(other, is_add) for one, other in (pair, pair[::-1])):
            if world.random.random() < 0.4:
                return complete_link(world, bucket, merges=True)
        elif guards and any(surely(one, is_set_number) and surely(other, is_add) for one, other in (pair, pair[::-1])):
            ask_link(world, name, is_refused=True, merges=True)
        if guards and world.random.random() < 0.3:
            # Emptying one side is no remedy. With an Idempotency-Key a delete is not purged for 10 minutes.
            for key in sorted(twin.cells):
                delete_key(world, twin, key, is_keyed=True)
            ask_link(world, name, is_refused=True, merges=world.random.random() < 0.5)
    if remove(world, twin):
        link(world, bucket)


@step(2.5, lambda world: ["both sites"] if world.linked else [])
def unlink(world, _):
    """Across a cut, what waits is lost to the other site."""
    world.cross()
    for site in world.sites:
        world.via(site).ask("DELETE", "/v1/site?accept_loss=true", if_done=(404,))
        site.agree()
    world.linked, world.line.is_cut = set(), False


@step(2, lambda world: ["the line"] if world.linked and not world.line.is_cut else [])
def cut(world, _):
    world.cross()
    world.line.cut()


@step(5, lambda world: ["the line"] if world.line.is_cut else [])
def heal(world, _):
    world.line.is_cut = False
    world.cross()
