"""A device of a fleet reads one document and no other. Its rights and its fleet's volume outlive kills and restores."""
import base64
import itertools
import os

from nodes import eventually, require
from world import AFTER_RESTORE

DOCUMENTS = "tariff", "limits"


def check(site, fleet):
    credentials = f"Bearer {fleet['token']}", "Basic " + base64.b64encode(f"m1:{fleet['token']}".encode()).decode()
    for node in site.up():
        volume = node.get("/v1/fleets/meters")["volume"]
        require(volume == fleet["volume"], f"the fleet has the volume {volume} at {node.name}, not {fleet['volume']}")
        for name, credential in itertools.product(DOCUMENTS, credentials):
            device = {"Authorization": credential}
            node.ask("GET", f"/v1/documents/{name}", None, device, (200, 404) if name == fleet["document"] else (403,))
        listed = [(it["fleet"], it["id"], it["state"]) for it in node.get("/v1/devices?fleet=meters")["devices"]]
        require(listed == [("meters", "m1", "active")], f"{node.name} lists the devices {listed}")


def let_fleet_read(site, document, version):
    node, fleet = site.up()[0], site.notes["fleet"]
    if not os.path.exists(f"{node.data}/private.pem"):
        node.command("fleet", "keygen")
    fleet["document"], fleet["volume"] = document, (0, 1 << 20, 1 << 30)[version % 3]
    with open(f"{node.data}/public.pem") as key:
        definition = {"keys": [key.read()], "read": [f"document:{fleet['document']}"], "volume": fleet["volume"]}
    node.ask("PUT", "/v1/fleets/meters", definition)
    fleet["token"] = node.command("fleet", "token", "meters", "m1").strip()
    eventually(lambda: check(site, fleet))


@AFTER_RESTORE.append
def fleet_is_back(world, restored, site, saved):
    if saved["fleet"]:
        check(restored, saved["fleet"])
