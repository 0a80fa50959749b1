"""Starts the hub and three sites on this computer: python3 demo.py [PORT]. Their data stays in ./hub-demo.

The sites run a small app with a fault, and the hub offers its fix. north and south leave each step to their admin,
and east has consented to bundles and updates in advance. A client keeps calling south, which fails until it has the fix.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any

HUB = Path(__file__).resolve().parent
SITES = ["north", "south", "east"]

CODE = """const price = (reading) => reading.tariff%s.cents;
export default { fetch: () => Response.json({ cents: price({}) ?? 0 }) };
"""


def ringfort(directory: str, *arguments: str) -> str:
    """Runs a command as the owner of the node in this directory."""
    ran = subprocess.run(["ringfort", *arguments], cwd=directory, capture_output=True, text=True, check=False)
    if ran.returncode:
        sys.exit(f"`ringfort {' '.join(arguments[:3])}` failed in {directory}:\n{ran.stderr}")
    return ran.stdout.strip()


@contextmanager
def node(name: str, port: int, *options: str) -> Iterator[Any]:
    Path(name).mkdir(exist_ok=True)
    command = ["ringfort", "dev", "--json", "--port", str(port), *options]
    with (
        Path(f"{name}.log").open("w") as log,
        subprocess.Popen(command, cwd=name, stdout=subprocess.PIPE, stderr=log) as dev,
    ):
        try:
            if not dev.stdout or not dev.stdout.readline():
                sys.exit(Path(f"{name}.log").read_text())
            yield json.loads(Path(name, "ringfort-dev/dev.json").read_text())
        finally:
            dev.terminate()


def pack(version: str, code: str) -> str:
    Path("prices").mkdir(exist_ok=True)
    Path("prices/app.toml").write_text(f'name = "prices"\nversion = "{version}"\n')
    Path("prices/app.js").write_text(code)
    return str(Path(ringfort(".", "app", "pack", "prices", "--key", "vendor.key")).resolve())


def call_app(dev: Any) -> None:
    """With the faulty version this fails, and leaves a crash report."""
    request = urllib.request.Request(
        f"{dev['endpoints'][0]}/app/", headers={"Authorization": f"Bearer {dev['admin_token']}"}
    )
    # The site may also be restarting for an update.
    with suppress(OSError, HTTPException):
        urllib.request.urlopen(request, timeout=10).close()


def set_up(sites: dict[str, Any]) -> None:
    if not Path("vendor.key").exists():
        ringfort(".", "app", "keygen", "vendor.key", "vendor.pub")
    faulty, fixed = pack("1.0.0", CODE % ""), pack("1.0.1", CODE % "?")

    for name, dev in sites.items():
        ringfort(name, "config", "set", "update_keys", "../vendor.pub")
        ringfort(name, "app", "apply", faulty, "--no-rollback")
        ringfort(name, "config", "set", "check_in_every", "10s")
        call_app(dev)

    ringfort("east", "config", "set", "update_window", "00:00-24:00")
    if shutil.which("age-keygen"):
        if not Path("support.key").exists():
            subprocess.run(["age-keygen", "-o", "support.key"], capture_output=True, check=True)
        public_key = subprocess.check_output(["age-keygen", "-y", "support.key"], text=True).strip()
        for name in sites:
            ringfort(name, "config", "set", "support_key", public_key)
        ringfort("east", "config", "set", "hub_bundles", "always")

    offer = {"app": "prices", "version": "1.0.1", "notes": "Fixes the price of a reading without a tariff."}
    Path("channels.json").write_text(json.dumps({"stable": [offer]}))
    ringfort("hub", "file", "put", "offers", Path(fixed).name, fixed)
    ringfort("hub", "document", "put", "channels", "../channels.json")


def main(first_port: str = "7480") -> None:
    if not shutil.which("ringfort"):
        sys.exit("ringfort is not on the PATH")
    # The demo must not touch another cluster.
    for name in "RINGFORT_URL", "RINGFORT_TOKEN":
        os.environ.pop(name, None)
    os.environ["RINGFORT_DATA"] = "ringfort-dev/n1"
    Path("hub-demo").mkdir(exist_ok=True)
    os.chdir("hub-demo")
    port = int(first_port)

    with ExitStack() as nodes:
        nodes.enter_context(node("hub", port, "--app", str(HUB)))
        sites = {name: nodes.enter_context(node(name, port + at)) for at, name in enumerate(SITES, 1)}
        if not Path("ready").exists():
            set_up(sites)
            Path("ready").touch()

        for name in sites:
            token = ringfort("hub", "fleet", "token", "sites", name, "--key", "ringfort-dev/factory.key")
            ringfort(name, "config", "set", "hub_url", f"http://{name}:{token}@127.0.0.1:{port}")

        print(f"The hub: {ringfort('hub', 'user', 'link', 'dev')}?next=/sign-in/app")
        for name, dev in sites.items():
            print(f"Site {name}: {dev['console']}")
        print("Each link signs you in once. Stop with Ctrl-C.", flush=True)
        while True:
            call_app(sites["south"])
            time.sleep(1)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main(*sys.argv[1:])
    except KeyboardInterrupt:
        pass
