"""The vendor's hub requests bundles between kills and restores. Only those that an admin sends may arrive."""
import json

from nodes import HOST, Handler, eventually, require
from world import AFTER_STEP, AT_END, TRAITS

TRAITS["hub"] = "a hub that requests bundles"
# A site accepts 16 in a day.
REQUESTS_MAX = 12


def start_hub(world, notes):
    class Hub(Handler):
        def do_POST(self):
            json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self.answer(200, {"hub": 1, "request": notes["request"]})

        def do_PUT(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            notes["arrived"].add(self.path.rsplit("/", 1)[1].split(".")[0])
            self.answer(200, {})

    notes.update(request=None, arrived=set(), decided={})
    notes["url"] = f"http://office:a.b.c@{HOST}:{world.server(Hub).server_port}"


@AFTER_STEP.append
def request_bundle(world):
    notes = world.notes["hub"]
    if not world.has("hub") or not world.is_whole() or world.random.random() < 0.97:
        return
    if not notes:
        start_hub(world, notes)
    if len(notes["decided"]) == REQUESTS_MAX:
        return

    request = f"step-{world.number}"
    action, status = world.random.choice([("send", "sent"), ("decline", "declined")])
    world.say(f"the hub requests a bundle; {action}")
    notes["request"] = {"id": request, "reason": "a test"}
    # A backup has no token, so a restored site needs it again.
    world.via(world.office).command("config", "set", "hub_url", notes["url"])
    world.via(world.office).command("hub", "check-in")

    def check(node, expected):
        newest = node.get("/v1/hub")["requests"][:1]
        require([(it["id"], it["status"]) for it in newest] == [(request, expected)], f"{node.name} has {newest}")

    for node in world.office.up():
        eventually(lambda: check(node, "open"))
    world.via(world.office).command("hub", action)
    notes["decided"][request] = status
    for node in world.office.up():
        eventually(lambda: check(node, status))
    world.counts["(requests of the hub)"] += 1


@AT_END.append
def only_sent_bundles_have_arrived(world):
    if notes := world.notes["hub"]:
        sent = {request for request, status in notes["decided"].items() if status == "sent"}
        require(notes["arrived"] == sent, f"the hub has {notes['arrived']}, but {sent} were sent")
