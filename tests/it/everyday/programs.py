"""The utility's programs. Each function prepares one, and yields its pauses in seconds with its work."""
import contextlib
import http.client
import subprocess
import time

import meters
from erp import TOWNS
from nodes import HOST, PATIENCE, parse


def start(utility, devices, come_and_go=False):
    """All traffic begins at one moment, so that a slow set-up does not look like a rise."""
    utility.meters = meters.add(utility, devices, come_and_go=come_and_go)
    programs = dispatch, portal, booking, office, display, gateway, archive
    loops = [loop for program in programs for loop in program(utility, utility.planted.text)]
    start_alone(utility)
    meters.send_stranger(utility)
    for number, (seconds, work) in enumerate(loops):
        utility.every(seconds, work, str(number))
    for meter in utility.meters:
        meter.start()


def dispatch(utility, text):
    send = utility.client("dispatch")

    def write_settings(_):
        puts = [{"op": "put", "bucket": "settings", "key": one.id, "value": text("value")} for one in utility.meters]
        send("batch", "POST", "/v1/batch", {"ops": puts})

    def command(dice):
        group = dice.choice([meter.id for meter in utility.meters if meter.is_on])
        group = group.upper() if "capital groups" in utility.mistakes else group
        send("job", "POST", f"/v1/queue/commands?group={group}", {"do": text("job body")})

    write_settings(None)
    yield from ((25, write_settings), (1.5, command))


def portal(utility, text):
    send = utility.client("portal")

    def search(dice):
        town = f"{text('query value')}{dice.randrange(TOWNS)}"
        answer = send("search", "GET", f"/v1/kv/stations?index=town&equals={town}")
        if answer.status == 200 and not parse(answer.body)["keys"]:
            utility.count("empty search")

    def quote(dice):
        stamp = time.time_ns() if "time in cache ids" in utility.mistakes else ""
        path = f"/v1/cache/quotes/{text('key')}{dice.randrange(3)}{stamp}?of=prices/{text('key')}"
        if (answer := send("quote", "GET", path)).status == 404:
            send("computed", "PUT", path, text("value"), {"Ringfort-Ticket": answer.headers["Ringfort-Ticket"]})

    def count_meters(_):
        send("count", "GET", "/v1/presence/online?count=true")

    yield from ((1, search), (1, quote), (10, count_meters))


def booking(utility, text):
    send, calendar = utility.client("booking"), f"/v1/kv/bookings/{text('key')}"

    def desk(number):
        def book(dice):
            path = f"{calendar}{0 if 'one calendar' in utility.mistakes else number}"
            for _ in range(4):
                if (seen := send("calendar", "GET", path)).status != 200:
                    return
                time.sleep(dice.uniform(0.6, 1.2))  # the time in which a rival can come first
                if send("booking", "PUT", path, text("value"), {"If-Match": seen.headers["ETag"]}).status != 412:
                    return
            utility.count("booking given up")
        return book

    for number in range(8):
        utility.admin.ask("PUT", f"{calendar}{number}", text("value"))
        yield 3, desk(number)


def office(utility, text):
    send = utility.client("office")

    def work(dice):
        send("order", "PUT", f"/v1/kv/orders/{text('key')}{dice.randrange(50)}", {"item": text("value")})
        send("news", "POST", f"/v1/kv/news?prefix={text('key')}/", text("value"))
        send("list", "GET", f"/v1/kv/readings?prefix={dice.choice(utility.meters).id}/&reverse=true&limit=3")
        send("note", dice.choice(("PUT", "PUT", "GET", "GET", "DELETE")), f"/v1/kv/notes/{text('key')}")

    def set_price(dice):
        send("price", "PUT", f"/v1/kv/prices/{text('key')}", {"cents": dice.random()})

    set_price(utility.dice("price"))
    yield from ((4, work), (45, set_price))


def display(utility, text):
    send, known = utility.client("display", "device:read"), {}

    def watch(dice):
        """It hangs up now and then, as a page does that somebody reloads."""
        end = time.monotonic() + dice.uniform(30, 300)
        with contextlib.closing(http.client.HTTPConnection(HOST, send.node.port, timeout=PATIENCE)) as connection:
            connection.request("GET", f"/v1/changes/news?prefix={text('key')}/&values=true",
                               headers={"Authorization": f"Bearer {send.token}"})
            with connection.getresponse() as stream, contextlib.suppress(http.client.IncompleteRead):
                while time.monotonic() < end and (line := stream.readline()):
                    if line.startswith(b"event: change"):
                        utility.count("news heard")

    def await_price(_):
        if (answer := send("long poll", "GET", f"/v1/kv/prices/{text('key')}?wait=10s", None, known)).status == 200:
            known["If-None-Match"] = answer.headers["ETag"]

    yield from ((1, watch), (1, watch), (1, await_price))


def gateway(utility, text):
    send, beat = utility.client("gateway", "data"), {"patience": "1m"}

    def serve(dice):
        if (answer := send("heartbeat", "PUT", "/v1/programs/gateway", beat)).status != 200:
            return
        beat["life"], path = parse(answer.body)["life"], f"/v1/register/sessions/{dice.choice(utility.meters).id}"
        if (taken := send("id taken", "POST", f"{path}?as={beat['life']}")).status == 200:
            fence = {"Ringfort-Fence": taken.headers["Ringfort-Fence"]}
            send("id saved", "PUT", path, {"last": text("value")}, fence | {"If-Match": taken.headers["ETag"]})
            send("id freed", "DELETE", path, None, fence)

    yield 5, serve


def archive(utility, _):
    send = utility.client("archiver", "data")

    def pull(_):
        answer = send("pull", "POST", "/v1/sinks/archive/next?wait=5s", {})
        if answer.status == 200 and (batch := parse(answer.body)["batch"]):
            send("pulled", "POST", "/v1/sinks/archive/done", {"batch": batch})

    yield 3, pull


def start_alone(utility):
    admin, output = utility.admin, utility.planted.text("output under alone")
    words, script = ("alone", "importer", "--patience", "30s", "--", "sh", "-c"), f"echo {output}; echo {output} >&2"
    # Only a run that has ended has its output in the ledger.
    admin.command(*words, script)
    with open(utility.directory / "alone.log", "wb") as log:
        process = subprocess.Popen([admin.binary, *words, f"{script}; exec sleep infinity"], cwd=admin.data,
                                   env=admin.environment | {"RINGFORT_DATA": admin.data}, stdin=subprocess.DEVNULL,
                                   stdout=log, stderr=log)
    utility.world.cleanups.callback(process.wait)
    utility.world.cleanups.callback(process.terminate)
