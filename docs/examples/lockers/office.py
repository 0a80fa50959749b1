"""The head office sends orders, records the lockers' events, and passes reminders on to recipients."""

import hmac
import json
import os
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import ringfort

from . import LEASE_S, append_log, connect, read_log, repeat, until


def order(db: ringfort.Client, locker: str, purpose: str, parcel: str, seconds: int = 120) -> Any:
    argument = {"parcel": parcel, "seconds": seconds}
    # The same key for every retry, so that the order takes effect once.
    once = str(uuid.uuid4())
    return until("a response", lambda: db.call_object("Locker", locker, purpose, argument, once=once))


def wait_for_event(locker: str, what: str, parcel: str | None = None) -> None:
    def has_arrived() -> bool:
        events = read_log(f"{locker}.events")
        return any(event["what"] == what and event.get("parcel") == parcel for event in events)

    until(f"{locker}: {what} {parcel or ''}", has_arrived)


def record_event(job: ringfort.Job) -> None:
    """The events of a locker come in order. One can come twice, with the same id."""
    event = {**job.value, "id": job.id}
    if event not in read_log(f"{job.group}.events"):
        append_log(f"{job.group}.events", event)


class Reminders(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        if not hmac.compare_digest(
            self.headers.get("Authorization", "").encode(), b"Bearer " + Path("office.secret").read_bytes()
        ):
            self.send_error(401)
            return
        reminder = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        # While that file exists, each first try fails.
        accepts = not Path("office.flaky").exists() or reminder in read_log("reminders.refused")
        append_log("reminders.sent" if accepts else "reminders.refused", reminder)
        self.send_response(204 if accepts else 503)
        self.end_headers()


def main() -> None:
    host, _, port = os.environ["LOCKERS_OFFICE"].rpartition(":")
    threading.Thread(target=ThreadingHTTPServer((host, int(port)), Reminders).serve_forever, daemon=True).start()
    db = connect("office")
    repeat(lambda: db.queue("events").work(record_event, lease=LEASE_S), 1)
