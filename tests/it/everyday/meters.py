"""The devices of the fleet, and what each does while it is on."""
import time

from erp import STATIONS
from nodes import parse
from utility import Client

MEAN_ON, MEAN_OFF = 240, 60  # seconds


def add(utility, count, key="factory", come_and_go=False):
    ids = [f"{utility.planted.text('device id')}-{key}-{number}" for number in range(count)]
    lines = utility.command("fleet", "token", "meters", *ids, "--key", f"{key}.key").splitlines()
    return [Meter(utility, *line.split("\t"), utility.cluster.nodes[number % 3], come_and_go)
            for number, line in enumerate(lines)]


def send_stranger(utility):
    """One request by a device of a fleet that does not exist. Its `iss` is a device's text, not a name of the site."""
    text = utility.planted.text
    token = utility.command("fleet", "token", text("iss"), text("device id"), "--key", "factory.key")
    Client(utility, token, utility.admin)("stranger", "GET", f"/v1/kv/settings/{text('key')}")


class Meter:
    def __init__(self, utility, name, token, node, comes_and_goes):
        self.utility, self.id, self.comes_and_goes = utility, name, comes_and_goes
        self.send, self.text, self.etags = Client(utility, token, node), utility.planted.text, {}
        # As many are off at the start as later, or the start itself would be a lasting change.
        self.is_on = not comes_and_goes or utility.dice(name).random() < MEAN_ON / (MEAN_ON + MEAN_OFF)

    def start(self):
        for seconds, work in ((5, self.renew), (10, self.report), (6, self.read_settings), (8, self.look_up),
                              (10, self.use), (2, self.obey), (3, self.await_tariff), (30, self.check_firmware)):
            self.while_on(seconds, work)
        if self.comes_and_goes:
            self.utility.every(1, self.switch, self.id)

    def while_on(self, seconds, work):
        def meter(dice):
            if self.is_on:
                work(dice)
        self.utility.every(seconds, meter, self.id + work.__name__)

    def switch(self, dice):
        if dice.random() < 1 / (MEAN_ON if self.is_on else MEAN_OFF):
            self.is_on = not self.is_on
            if not self.is_on and dice.random() < 0.5:
                self.send("goodbye", "DELETE", f"/v1/presence/online/{self.id}")

    def renew(self, _):
        self.send("presence", "PUT", f"/v1/presence/online/{self.id}?ttl=20s", {"firmware": self.text("value")})

    def report(self, dice):
        key = f"{self.id}/{self.text('key')}{time.time_ns()}"
        self.send("reading", "PUT", f"/v1/kv/readings/{key}", {"kwh": dice.randrange(9), "note": self.text("value")})
        if dice.random() < 0.3:
            self.send("total", "PATCH", f"/v1/kv/totals/{self.id}", {self.text("field"): {"add": 1}})

    def read_settings(self, _):
        self.send("settings", "GET", f"/v1/kv/settings/{self.id}")

    def look_up(self, dice):
        place = "stations" if dice.random() < 0.8 else "help"
        self.send(place, "GET", f"/d/{place}/{self.text('path')}{dice.randrange(STATIONS)}")

    def use(self, dice):
        self.send("app", "POST", f"/app/{self.text('path')}?at={self.text('query value')}",
                  {"kwh": dice.randrange(9), "note": self.text("value")})

    def obey(self, dice):
        answer = self.send("take", "POST", f"/v1/queue/commands/take?group={self.id}&wait=10s")
        for job in parse(answer.body)["jobs"] if answer.status == 200 else ():
            receipt = {"receipt": job["receipt"]}
            if job["try"] == 1 and dice.random() < 0.05:
                self.send("job failed", "POST", "/v1/queue/commands/fail", receipt | {"error": self.text("job error")})
            else:
                self.send("job done", "POST", "/v1/queue/commands/done", receipt)

    def await_tariff(self, _):
        self.refresh("tariff", "/v1/documents/tariff?wait=15s")

    def check_firmware(self, _):
        self.refresh("firmware", f"/v1/files/firmware/{self.text('key')}.img")

    def refresh(self, purpose, path):
        answer = self.send(purpose, "GET", path, None, self.etags.get(path, {}))
        if answer.status == 200:
            self.etags[path] = {"If-None-Match": answer.headers["ETag"]}
