"""The head office sends orders, books the lockers' events, and passes reminders on to recipients."""

import hmac
import json
import os
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import ringfort

from . import LEASE_S, connect, note, notes, repeat, until


def order(db: ringfort.Client, locker: str, purpose: str, parcel: str, seconds: int = 120) -> Any:
    once = str(uuid.uuid4())
    return until("an answer", lambda: db.call_object("Locker", locker, purpose, {"parcel": parcel, "seconds": seconds}, once=once))


def wait_for_event(locker: str, what: str, parcel: str | None = None) -> None:
    until(f"{locker}: {what} {parcel or ''}", lambda: any((it["what"], it.get("parcel")) == (what, parcel) for it in notes(f"{locker}.events")))


def book(job: ringfort.Job) -> None:
    """The events of a locker come in order. One can come twice, with the same id."""
    event = {**job.value, "id": job.id}
    if event not in notes(f"{job.group}.events"):
        note(f"{job.group}.events", event)


class Reminders(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        if not hmac.compare_digest(self.headers.get("Authorization", "").encode(), b"Bearer " + Path("office.secret").read_bytes()):
            self.send_error(401)
            return
        reminder = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        # Each first try fails, to show the retry.
        is_retry = reminder in notes("reminders.refused")
        note("reminders.sent" if is_retry else "reminders.refused", reminder)
        self.send_response(204 if is_retry else 503)
        self.end_headers()


def main() -> None:
    host, _, port = os.environ["LOCKERS_OFFICE"].rpartition(":")
    threading.Thread(target=ThreadingHTTPServer((host, int(port)), Reminders).serve_forever, daemon=True).start()
    db = connect("office")
    repeat(lambda: db.queue("events").work(book, lease=LEASE_S), 1)
