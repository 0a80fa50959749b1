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

from . import connect, note, notes, repeat, until


def order(db: ringfort.Client, locker: str, purpose: str, parcel: str, seconds: int = 120) -> Any:
    once = str(uuid.uuid4())
    return until("an answer", lambda: db.call_object("Locker", locker, purpose, {"parcel": parcel, "seconds": seconds}, once=once))


def wait_for_event(locker: str, what: str, parcel: str | None = None) -> None:
    until(f"{locker}: {what} {parcel or ''}", lambda: any((it["what"], it.get("parcel")) == (what, parcel) for it in notes(f"{locker}.events")))


def catch_up(db: ringfort.Client, locker: str) -> None:
    """Asks for the number after the last one in the book, so no event is skipped or booked twice."""
    booked = len(notes(f"{locker}.events"))
    while event := db.get("events", f"{locker}/{booked + 1:09}"):
        note(f"{locker}.events", event.value)
        booked += 1


def follow(db: ringfort.Client) -> None:
    for change in db.watch("events"):
        if change.kind == "put":
            catch_up(db, str(change.key).partition("/")[0])
        elif change.kind == "reset":
            for locker in db.scan("lockers"):
                catch_up(db, str(locker.key))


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
    repeat(lambda: follow(db), 1)
