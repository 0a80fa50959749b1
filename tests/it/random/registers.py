"""Ids are taken, saved and let go. A fence rises for ever, whatever happens to its register."""
import time
from urllib.parse import quote

from model import Change, Part
from nodes import parse, require
from values import some_value
from world import AFTER_RESTORE, TRAITS, brief, require_among, step

TRAITS["fences"] = "the check that fences rise"


def life(site):
    if not site.notes["life"]:
        # Nobody competes, so this life needs no further heartbeat.
        site.notes["life"] = parse(site.up()[0].ask("PUT", "/v1/programs/gate", {"patience": "1h"}).body)
    return site.notes["life"]["life"]


def path(bucket, key):
    return f"/v1/register/{bucket.name}/{quote(key, safe='')}"


def take(world, bucket, key, earlier):
    _, state, headers = world.via(bucket.site).ask("POST", f"{path(bucket, key)}?as={life(bucket.site)}")
    fence, what = int(headers["Ringfort-Fence"]), f"{bucket} id {brief(key)}"
    require(fence > earlier or not world.has("fences"), f"{what} gets the fence {fence} after {earlier}")
    content = ((headers["Content-Type"], state),) if headers["Content-Type"] else ()
    require_among(content, bucket.contents(key, time.time()), f"the take of {what}")
    world.note_etag(bucket.name, key, headers["ETag"], content)
    return fence, headers["ETag"]


@step(4, lambda world: world.buckets("register"), bears_outage=True)
def take_and_save(world, bucket):
    key, value, site = world.key(), some_value(world), bucket.site
    world.say(f"id {brief(key)}: {brief(value[1])}")
    earlier, held = site.notes["fences"].get((bucket.name, key), 0), bucket.notes.setdefault("held", set())
    if key in held:
        world.via(site).ask("DELETE", path(bucket, key), headers={"Ringfort-Fence": earlier}, if_done=(409,))
    fence, etag = take(world, bucket, key, earlier)
    site.notes["fences"][bucket.name, key] = fence
    held.add(key)
    headers = {"Ringfort-Fence": fence, "If-Match": etag, "Content-Type": value[0]}
    saved = parse(world.via(site).ask("PUT", path(bucket, key), value[1], headers).body)
    bucket.cells[key].apply(Change([Part("value", value)]), (0, 0), is_sure=True)
    world.note_etag(bucket.name, key, saved["etag"], (value,))
    if 0 < earlier < fence:
        headers |= {"Ringfort-Fence": earlier, "If-Match": "*"}
        world.via(site).ask("PUT", path(bucket, key), b"too late", headers, expect=(409,))
    world.check_key(bucket, key)


@AFTER_RESTORE.append
def fences_go_on(world, restored, site, _):
    """Also above those that were given after the backup."""
    for (name, key), earlier in site.notes["fences"].items():
        if name in restored.buckets and restored.buckets[name].kind == "register":
            take(world, restored.buckets[name], key, earlier)
