"""A short round on three new nodes. It kills one midway, and checks each row of the README's table."""

import hashlib
import os
import random
import signal
import socket
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import ringfort

from . import LOCKERS, connect, read_log, until
from .office import order, wait_for_event
from .up import cluster, start

BEGAN = time.monotonic()
FLAPS = 120


def passed(what: str) -> None:
    print(f"{time.monotonic() - BEGAN:3.0f} s  ok: {what}", flush=True)


def state(db: ringfort.Client, locker: str) -> Any:
    return until(f"the object of {locker}", lambda: db.get("lockers", locker)).value["state"]


def wait_for_screen(locker: str, text: str) -> None:
    screen = Path(f"{locker}.screen")
    until(f"{text} on the screen", lambda: screen.exists() and text in screen.read_text())


def check_tokens(db: ringfort.Client) -> None:
    db.put("config", "hills", {"greeting": "Good day"})
    wait_for_screen("hills", "Good day")
    try:
        connect("market").get("config", "hills")
    except ringfort.Refused as refused:
        assert refused.status == 403, refused
    else:
        raise AssertionError("a locker has read the configuration of another")
    passed("a locker gets its own configuration, and no other")


def check_list(dev: Any) -> None:
    with httpx.Client(base_url=dev["endpoints"][0], follow_redirects=True, timeout=60, trust_env=False) as browser:
        browser.get(dev["console"])
        until("the list", lambda: all(name in browser.get("/data/lockers").text for name in LOCKERS))
        with browser.stream("GET", "/data/lockers/changes") as changes:
            lines = changes.raise_for_status().iter_lines()
            until("a change in the list", lambda: next(lines) == "event: change")
    passed("the console lists the lockers, and follows their changes")


def fill_and_kill(db: ringfort.Client, node: int) -> list[str]:
    with ThreadPoolExecutor(4) as couriers:
        orders = [couriers.submit(order, db, "harbour", "deposit", f"parcel-{n}") for n in range(20)]
        orders[3].result()
        os.killpg(node, signal.SIGKILL)

    given = [it.result() for it in orders if it.result() != {"refused": "full"}]
    assert sorted(it["door"] for it in given) == list(range(12)), given
    parcels = [door["parcel"] for door in state(db, "harbour")["doors"]]
    assert all(parcels[it["door"]] == it["parcel"] for it in given), parcels
    passed("20 parcels compete for 12 doors while a machine is killed, and each door gets one")

    return parcels


def flap(db: ringfort.Client, count: int) -> None:
    """As on a bad line: a fourth locker makes the events `online` and `silent`. Its firmware numbers them."""
    until("a beat", lambda: db.call_object("Locker", "depot", "beat", str(count)) is None)
    until("the timer", lambda: db.request("POST", "/v1/app/wake", {"class": "Locker", "id": "depot"}))


def pile_up_events(db: ringfort.Client) -> None:
    for count in range(FLAPS):
        flap(db, count)
    passed(f"a locker makes {2 * FLAPS} events while the head office is away")


def check_commands(db: ringfort.Client, parcels: list[str]) -> None:
    for parcel in parcels:
        wait_for_event("harbour", "deposited", parcel)
    assert sorted(it["parcel"] for it in read_log("harbour.opened")) == sorted(parcels)
    passed("each command opens its door once, and is acknowledged")

    until("the reminders", lambda: set(parcels) <= {it["parcel"] for it in read_log("reminders.sent")})
    passed("each reminder arrives, though its first try fails")

    order(db, "harbour", "collect", parcels[0])
    wait_for_event("harbour", "collected", parcels[0])
    assert state(db, "harbour")["doors"][0] is None
    assert order(db, "harbour", "deposit", "hasty", seconds=0) == {"refused": "invalid"}


def check_frozen(db: ringfort.Client, admin: ringfort.Client, locker: int) -> None:
    wait_for_event("market", "silent")
    until("the alarm", lambda: "A locker has stopped reporting" in admin.request("GET", "/v1/alarms").text)
    wait_for_event("market", "unanswered", "late")
    until("the removal of the dead command", lambda: not list(admin.queue("commands").dead()))

    os.kill(locker, signal.SIGCONT)
    # Commands keep their order, so after this one the expired one cannot come any more.
    order(db, "market", "deposit", "in-time")
    wait_for_event("market", "deposited", "in-time")
    assert [it["parcel"] for it in read_log("market.opened")] == ["in-time"]
    passed("an expired command opens no door, and the head office hears of it")

    until("the end of the alarm", lambda: "market" not in [it.key for it in db.find("lockers", "alarms", "silent")])
    passed("a silent locker has an alarm until it is back")


def check_hours(db: ringfort.Client) -> None:
    # On a busy machine, the time can be past when the request arrives.
    for seconds in 2, 10, 60:
        since = datetime.now(UTC) + timedelta(seconds=seconds)
        with suppress(ringfort.Refused):
            db.put_document("hours", {"opens": "00:00", "closes": "00:00"}, since=since, if_match=1)
            break
    wait_for_screen("hills", "00:00 to 00:00")
    assert datetime.now(UTC) >= since - timedelta(seconds=0.5)
    until("a refusal", lambda: order(db, "harbour", "deposit", "at-night") == {"refused": "closed"})
    passed("staged opening hours hold from their time, on the screen and in the app")

    opens, closes = (f"{since - timedelta(minutes=minutes):%H:%M}" for minutes in (1, 2))
    db.put_document("hours", {"opens": opens, "closes": closes}, if_match=2)
    until("a door", lambda: "door" in order(db, "hills", "deposit", "overnight"))
    passed("opening hours can go past midnight")


def check_renewal(db: ringfort.Client) -> None:
    """No program plays the fourth locker, so its commands stay unanswered."""
    first = order(db, "depot", "deposit", "twice", seconds=60)
    ends = state(db, "depot")["doors"][first["door"]]["until"]
    assert order(db, "depot", "deposit", "twice", seconds=120) == first
    assert state(db, "depot")["doors"][first["door"]]["until"] > ends
    passed("a second order renews the command of the first")


def check_order(db: ringfort.Client, parcel: str) -> None:
    flap(db, FLAPS)
    until("the last event", lambda: any(it.get("firmware") == str(FLAPS) for it in read_log("depot.events")))
    counts = [int(it["firmware"]) for it in read_log("depot.events") if it["what"] == "online"]
    assert counts == list(range(FLAPS + 1)), counts
    story = [it["what"] for it in read_log("harbour.events") if it.get("parcel") == parcel]
    assert story == ["ordered", "deposited", "ordered", "collected"], story
    passed("the head office has all events of each locker, in order")


def play(stack: ExitStack, dev: Any) -> None:
    lockers = {name: start(stack, "locker", name).pid for name in LOCKERS}
    db, firmware = connect("office"), random.randbytes(20_000_000)
    check_tokens(db)
    check_list(dev)

    # The locker waits for a command, so this one expires in its socket's buffer.
    os.kill(lockers["market"], signal.SIGSTOP)
    order(db, "market", "deposit", "late", seconds=2)
    check_renewal(db)
    pile_up_events(db)
    until("the upload", lambda: db.put_file("firmware", "locker.img", firmware))

    victim = random.choice(dev["nodes"])
    print(f"{victim['name']} will be killed", flush=True)
    parcels = fill_and_kill(db, victim["pid"])

    start(stack, "office")
    check_frozen(db, ringfort.Client(dev["endpoints"], dev["admin_token"]), lockers["market"])
    check_commands(db, parcels)
    check_hours(db)

    digest = hashlib.sha256(firmware).hexdigest()
    until("the firmware", lambda: all(state(db, name)["firmware"] == digest for name in LOCKERS))
    assert all(Path(f"{name}.img").read_bytes() == firmware for name in LOCKERS)
    passed("each locker has the firmware of 20 MB")

    check_order(db, parcels[0])


def free_ports(count: int) -> int:
    while True:
        # Below the ports that Linux gives to outgoing connections.
        first = random.randrange(10_000, 30_000)
        with suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return first


def main(port: str | None = None) -> None:
    with tempfile.TemporaryDirectory() as directory, chdir(directory), ExitStack() as stack:
        try:
            Path("office.flaky").touch()
            play(stack, stack.enter_context(cluster(int(port or free_ports(19)))))
        except Exception:
            for path in sorted([*Path().glob("*.log"), *Path().glob("*.ndjson")]):
                print(f"== {path}", *path.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
            raise
    print("The round has passed.")
