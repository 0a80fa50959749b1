"""One locker. Its files stand for its doors, its screen and its flash memory."""

import threading
from pathlib import Path

import ringfort

from . import LEASE_S, append_log, connect, read_log, repeat


class Locker:
    def __init__(self, name: str) -> None:
        self.name = name
        self.db = connect(name)
        self.firmware: ringfort.FileInfo | None = None
        self.reported = 0

    def open_door(self, job: ringfort.Job) -> None:
        # `work` starts no expired job. But one can come twice, and only the locker knows whether the door has moved.
        if job.value not in read_log(f"{self.name}.opened"):
            append_log(f"{self.name}.opened", job.value)

    def report(self) -> None:
        # Not in `open_door`, because the app must learn of an opened door even after its command has expired.
        for command in read_log(f"{self.name}.opened")[self.reported :]:
            if self.db.call_app("POST", "/app/opened", {"id": command["id"]}).status != 204:
                return
            self.reported += 1

    def beat(self) -> None:
        self.db.call_app("POST", "/app/beat", {"firmware": self.firmware.sha256 if self.firmware else ""})

        config = self.db.get("config", self.name)
        hours = self.db.document("hours")
        greeting = config.value["greeting"] if config else "Welcome"
        times = "{opens} to {closes}".format(**hours.value) if hours else "Closed"
        Path(f"{self.name}.screen").write_text(f"{greeting}\n{times}\n")

    def update(self) -> None:
        if self.db.wait_for_file("firmware", "locker.img", self.firmware.etag if self.firmware else None):
            self.firmware = self.db.download_file("firmware", "locker.img", f"{self.name}.img")


def main(name: str) -> None:
    locker = Locker(name)
    for step, pause in (locker.report, 0.2), (locker.beat, 1), (locker.update, 1):
        threading.Thread(target=repeat, args=(step, pause), daemon=True).start()
    repeat(lambda: locker.db.queue("commands").work(locker.open_door, group=name, lease=LEASE_S), 1)
