"""A gateway holds the sessions of some meters, and stores their readings. One of the gateways also keeps the routes."""

import json
import logging
import threading
import time
from collections import defaultdict
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import quote

import ringfort

from . import connect, reading_key, station_of

log = logging.getLogger("gateway")


class Gateway(ThreadingHTTPServer):
    def __init__(self, name: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.db = connect()
        self.program = self.db.program(name, f"http://127.0.0.1:{self.server_port}")
        self.stations = self.db.cache("stations")
        self.sessions: dict[str, ringfort.Held] = {}
        self.locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)

    def receive(self, meter: str, authorization: str, reading: dict[str, Any]) -> int:
        # With the meter's own token, so Ringfort checks who it is and whether it is blocked.
        as_meter = {"Authorization": authorization}
        self.db.request("PUT", f"/v1/presence/online/{quote(meter)}?ttl=30s", headers=as_meter, repeat=True)
        if not self.stations.get(station_of(meter)):
            return 404
        with self.locks[meter]:
            session = self.sessions.get(meter)
            if not session or not session.is_valid:
                session = self.sessions[meter] = self.program.hold("sessions", meter)
                log.info("holds %s with fence %s", meter, session.fence)
            expected = session.state["number"] + 1 if session.state else 1
            if reading["number"] == expected:
                # A repeat writes the same value to the same key, so a gateway may die between the two.
                self.db.put("readings", reading_key(meter, expected), reading)
                session.save({"number": expected})
            return 204 if reading["number"] <= expected else 409

    def dispatch(self) -> None:
        while True:
            with suppress(ringfort.Fenced), self.program.take("dispatch") as run:
                while True:
                    run.check()
                    try:
                        self.spread_stations()
                    except ringfort.Error as error:
                        log.warning("the routes stay as they are: %s", error)
                    time.sleep(1)

    def spread_stations(self) -> None:
        programs = self.db.request("GET", "/v1/programs").json()["programs"]
        up = [program["url"] for program in programs if program["url"] and program["state"] == "up"]
        stations = [str(entry.key) for entry in self.db.scan("stations")]
        if up and stations:
            rules = [{"path": f"/meters/{name}-*", "to": up[at % len(up)]} for at, name in enumerate(stations)]
            table = self.db.document("routes")
            if not table or table.value != {"rules": rules}:
                self.db.put_document("routes", {"rules": rules})


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Gateway

    def do_POST(self) -> None:
        reading = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        meter, location = self.path.rpartition("/")[2], None
        try:
            status = self.server.receive(meter, self.headers.get("Authorization", ""), reading)
        except ringfort.HeldByOther as held:
            status, location = 307, held.holder + self.path
        except ringfort.Error as error:
            log.warning("%s: %s", meter, error)
            status = error.status if isinstance(error, ringfort.Refused) else 503
        with suppress(ConnectionError):  # the meter has given up
            self.send_response_only(status)
            if location:
                self.send_header("Location", location)
            self.send_header("Content-Length", "0")
            self.end_headers()


def main(name: str) -> None:
    gateway = Gateway(name)
    threading.Thread(target=gateway.dispatch, daemon=True).start()
    gateway.serve_forever()
