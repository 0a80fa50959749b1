"""Starts three nodes, the meters and the head office. A program that dies starts again after 20 s, as under a service manager."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from . import HERE, dev_cluster

PROGRAMS = ["meters", "office"]


def keep_running(name: str, running: dict[str, subprocess.Popen[bytes]]) -> None:
    while True:
        with Path(f"{name}.log").open("a") as log:
            command = [sys.executable, "-B", "-m", "metering", name]
            running[name] = subprocess.Popen(command, stderr=log, start_new_session=True)
        Path(f"{name}.pid").write_text(str(running[name].pid))

        running[name].wait()
        time.sleep(20)
        print(f"{name} starts again", flush=True)


def main(port: str = "7480") -> None:
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)

    command = ["ringfort", "dev", "--json", "--nodes", "3", "--port", port]
    dev = subprocess.Popen(command, env=os.environ | {"RINGFORT_IMPORT_DIR": str(HERE)}, stdout=subprocess.PIPE)
    running: dict[str, subprocess.Popen[bytes]] = {}

    try:
        if not dev.stdout or not dev.stdout.readline():
            sys.exit(1)

        if not Path("meters.tokens").exists():
            as_owner = os.environ | {"RINGFORT_DATA": str(Path("ringfort-dev/n1").absolute())}
            with Path("setup.log").open("w") as log:
                if subprocess.run([HERE / "setup"], env=as_owner, stdout=log, stderr=log, check=False).returncode:
                    sys.exit("The setup failed; see metering-data/setup.log. Remove metering-data to begin again.")

        for node in dev_cluster()["nodes"]:
            Path(f"{node['name']}.pid").write_text(str(node["pid"]))
        for name in PROGRAMS:
            threading.Thread(target=keep_running, args=(name, running), daemon=True).start()

        print(f"The meters report. Console: {dev_cluster()['console']}\nStop with Ctrl-C.", flush=True)
        dev.wait()
    except KeyboardInterrupt:
        pass
    finally:
        for program in list(running.values()):
            program.kill()
        dev.terminate()
        dev.wait()
