"""Starts the nodes, the lockers and the head office, and sends parcels through them."""

import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import ringfort

from . import LOCKERS, connect, read_log, until
from .office import order, wait_for_event


def set_up() -> None:
    """Runs the setup once, so that a second start keeps the version of the app that you have applied."""
    token = Path("office.token")
    if token.exists() and token.read_text():
        return
    ran = subprocess.run([Path(__file__).with_name("setup")], capture_output=True, text=True, check=False)
    if ran.returncode:
        sys.exit(f"The setup failed:\n{ran.stderr}")


@contextmanager
def cluster(port: int) -> Iterator[Any]:
    # The example must not touch another cluster.
    for name in "RINGFORT_URL", "RINGFORT_TOKEN", "RINGFORT_DATA":
        os.environ.pop(name, None)
    with subprocess.Popen(
        ["ringfort", "dev", "--json", "--nodes", "3", "--port", str(port)], stdout=subprocess.PIPE
    ) as nodes:
        try:
            if not nodes.stdout or not nodes.stdout.readline():
                sys.exit(1)
            dev = json.loads(Path("ringfort-dev/dev.json").read_text())
            os.environ.update(
                RINGFORT_URL=",".join(dev["endpoints"]),
                RINGFORT_DATA=dev["nodes"][0]["data"],
                LOCKERS_OFFICE=f"127.0.0.1:{port + 18}",
            )
            set_up()
            yield dev
        finally:
            nodes.terminate()
            nodes.wait()


def start(stack: ExitStack, *role: str) -> subprocess.Popen[bytes]:
    with Path(f"{role[-1]}.log").open("a") as log:
        program = stack.enter_context(subprocess.Popen([sys.executable, "-B", "-m", "lockers", *role], stderr=log))
    stack.callback(program.kill)
    Path(f"{role[-1]}.pid").write_text(str(program.pid))
    return program


def move(db: ringfort.Client, locker: str, purpose: str, parcel: str) -> str | None:
    """Returns the reason of a failure. A failure must not end the example, because you may be trying a bad release."""
    try:
        refusal = order(db, locker, purpose, parcel).get("refused")
        # `inside` and `absent` mean that an earlier try has done it.
        if refusal not in (None, "inside", "absent"):
            return str(refusal)
        wait_for_event(locker, f"{purpose}ed", parcel)
    except (ringfort.Error, TimeoutError) as error:
        return str(error)
    return None


def send_parcels(count: int | None) -> None:
    """Uses only the first locker, so that you can play with the others."""
    with ExitStack() as stack:
        start(stack, "office")
        for name in LOCKERS:
            start(stack, "locker", name)
        db, locker = connect("office"), LOCKERS[0]
        # Continues with the parcel that an earlier run has left inside.
        first = 1 + sum(it["what"] == "collected" for it in read_log(f"{locker}.events"))
        for number in itertools.islice(itertools.count(first), count):
            parcel = str(number)
            for purpose, pause in ("deposit", 8), ("collect", 1):
                while reason := move(db, locker, purpose, parcel):
                    failure = f"{locker}: parcel {parcel} is not {purpose}ed: {reason}"
                    # A script is waiting for the end of a counted run.
                    if count is not None:
                        sys.exit(failure)
                    print(failure, flush=True)
                    time.sleep(10)
                print(f"{locker}: parcel {parcel} is {purpose}ed", flush=True)
                time.sleep(pause)


def enter(directory: str) -> None:
    Path(directory).mkdir(parents=True, exist_ok=True)
    os.chdir(directory)


def open_pages(dev: Any) -> str:
    """Returns the address of the staff's page. The nodes share an IP address, so each picks its own port."""
    admin = ringfort.Client(dev["endpoints"][:1], dev["admin_token"])
    until("the setting", lambda: admin.request("PUT", "/v1/settings/web_port", {"value": "any"}))
    return str(until("the pages", lambda: (admin.request("GET", "/v1/app").json().get("pages") or {}).get("url")))


def main(port: str = "7480") -> None:
    enter("lockers-data")
    with cluster(int(port)) as dev:
        print(
            f"Sign in: {dev['console']}\nThe staff's page: {open_pages(dev)}\nStop with Ctrl-C.",
            flush=True,
        )
        send_parcels(None)


def site(parcels: str | None = None) -> None:
    if "RINGFORT_URL" not in os.environ:
        sys.exit(
            "Set RINGFORT_URL to the address of a machine, and for HTTPS RINGFORT_CA to a file with the output of `ringfort ca`."
        )
    for name in {"RINGFORT_CA", "RINGFORT_DATA"} & os.environ.keys():
        os.environ[name] = os.path.abspath(os.environ[name])
    os.environ.setdefault("LOCKERS_OFFICE", "127.0.0.1:7498")
    enter("lockers-data/site")
    set_up()
    send_parcels(int(parcels) if parcels else None)
