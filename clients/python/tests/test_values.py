"""Each type of Python is stored as its user meant, or refused. A value that nobody can read stops no reader."""

import gzip
import shutil
import socket
import subprocess
import tempfile
import unittest
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path

from support import ClusterCase, until

import ringfort


class Colour(str, Enum):
    RED = "red"


class Level(int, Enum):
    HIGH = 3


class Plain(Enum):
    ONE = 1


@dataclass
class Point:
    x: int


class ValuesTest(ClusterCase):
    def test_a_value_comes_back_or_is_refused(self):
        same = [bytearray(b"\xff"), memoryview(b"ab"), Colour.RED, [Level.HIGH], 10**400, ["\ud800"], None, "", b""]
        for value in same:
            self.db.put("lww", bytearray(b"type"), value)
            self.assertEqual([self.db.get("lww", "type").value, next(self.db.scan("lww", "type")).value], [value] * 2)
        today = date(2026, 1, 1)
        for value in [{1: "a"}, [({None: 1},)], {1}, today, Decimal(1), Point(1), Plain.ONE, [b"a"], 1j, iter([])]:
            self.assertRaisesRegex(TypeError, "JSON", self.db.put, "lww", "refused", value)
        for value in [float("nan"), [float("inf")], "\ud800", 10**5000]:
            self.assertRaises(ValueError, self.db.put, "lww", "refused", value)
        self.assertRaisesRegex(TypeError, "text or bytes", self.db.put, "lww", 7, 1)
        self.assertRaisesRegex(TypeError, "seconds", self.db.put, "lww", "refused", 1, ttl=timedelta(1))
        self.assertIsNone(self.db.get("lww", "refused"))

    def test_none_is_a_document(self):
        self.db.put_document("nothing", None)
        self.assertIsNone(self.db.document("nothing").value)

    def test_an_empty_text_is_a_state(self):
        with self.db.program("empty") as program:
            for before in (None, ""):
                with program.hold("register", "empty") as held:
                    self.assertEqual(held.state, before)
                    held.save("")

    def test_a_term_finds_what_was_stored_or_is_refused(self):
        self.db.create_bucket("terms")
        self.db.request("PUT", "/v1/buckets/terms/indexes/f", {"field": "/f", "type": "text"})
        terms = [(True, True), (False, False), (3, Level.HIGH), ("red", Colour.RED), ("ab", bytearray(b"ab"))]
        terms += [("1.50", Decimal("1.50")), ("2026-01-01", date(2026, 1, 1)), (1e20, 1e20)]
        for number, (stored, term) in enumerate(terms):
            self.db.put("terms", str(number), {"f": stored})
            self.assertEqual([entry.key for entry in self.db.find("terms", "f", term)], [str(number)])
        for term in [None, float("nan"), datetime.now(UTC), ["red"], (), {"red"}, {}, Plain.ONE, Point(1), "\ud800"]:
            with self.subTest(ascii(term)), self.assertRaises((TypeError, ValueError)):
                list(self.db.find("terms", "f", term))
        self.assertEqual(len(list(self.db.find("terms", "f"))), len(terms))
        self.assertEqual(len(list(self.db.find("terms", "f", None, starts="r"))), 1)

    def test_cached_gives_its_ticket_back_after_any_failure(self):
        def interrupt():
            raise KeyboardInterrupt

        too_large = lambda: b"x" * (2**20 + 1)
        for compute, error in [(set, TypeError), (interrupt, KeyboardInterrupt), (too_large, ringfort.Error)]:
            path = f"/v1/cache/lww/{error.__name__}"
            self.assertRaises(error, self.db.cached, "lww", error.__name__, compute)
            with self.assertRaisesRegex(ringfort.Refused, "cache_miss"):
                self.client(self.urls, timeout=2).request("GET", path, query={"wait": "1s"})
        self.assertRaises(TypeError, self.db.cached, "lww", "result", int, of="lww/source")

    def store_bad_values(self, bucket):
        """Returns what a reader should get, by key."""
        packed, expected = gzip.compress(b'{"a":1}'), {}
        bad = [(b"hello", "gzip"), (packed[:-9], "gzip"), (b"1", "unknown"), (b"1" * 5000, ""), (b"[1e999]", "")]
        bad += [(b"[" * 20_000 + b"]" * 20_000, ""), (b'"\xff"', ""), (b'"\xed\xa0\x80"', "")]
        rows = [(body, coding, body) for body, coding in bad] + [(packed, "gzip", {"a": 1})]
        for number, (body, coding, value) in enumerate(rows):
            headers = {"Content-Type": "application/json", "Content-Encoding": coding or "identity"}
            self.db.request("PUT", f"/v1/kv/{bucket}/bad/{number}", body, headers=headers)
            expected[f"bad/{number}"] = value
        return expected

    def test_a_bad_value_comes_as_bytes_from_a_read_and_stops_no_sink(self):
        self.db.create_bucket("odd")
        self.db.request("PUT", "/v1/sinks/out", {"buckets": ["odd"], "to": "pull"})
        expected, subjects = self.store_bad_values("odd"), set()
        self.assertEqual({entry.key: entry.value for entry in self.db.scan("odd")}, expected)
        self.assertEqual({key: self.db.get("odd", key).value for key in expected}, expected)
        for events in self.db.consume("out"):
            subjects.update(event["subject"] for event in events)
            if subjects == set(expected):
                break

    def test_a_bad_value_comes_as_bytes_from_a_watch_and_a_topic(self):
        events = self.db.watch("lww", "bad/", values=True)
        self.assertEqual(next(events).kind, "reset")
        expected = self.store_bad_values("lww")
        for source in (events, self.db.subscribe("lww", "bad/")):
            self.assertEqual({one.key: one.value for _, one in zip(expected, source, strict=False)}, expected)
            source.close()

    @unittest.skipUnless(shutil.which("nginx"), "nginx is not installed")
    def test_it_works_behind_nginx_with_gzip(self):
        directory = self.enterContext(tempfile.TemporaryDirectory())
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        Path(directory, "nginx.conf").write_text(f"""daemon off; master_process off; pid pid; events {{}}
            http {{ access_log off; {paths} gzip on; gzip_types *; gzip_min_length 1;
                server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {self.urls[0]}; }} }} }}""")
        nginx = self.enterContext(subprocess.Popen(["nginx", "-p", directory, "-e", "log", "-c", "nginx.conf"]))
        self.addCleanup(nginx.terminate)
        db = self.client(f"http://127.0.0.1:{port}", discover=False, timeout=5)
        for count in (1, 2):
            self.assertEqual(db.update("strong", "n", lambda old: old + 1, 0), count)
            with db.program(f"proxied-{count}") as program, program.hold("register", "proxied") as held:
                held.save(count)
        self.assertEqual(db.get("strong", "n").etag, next(db.scan("strong", "n")).etag)
        version = db.put_document("tariff", [1])
        self.assertEqual(until(lambda: db.document("tariff")).version, version)
        events = db.watch("strong", values=True)
        self.assertEqual(next(events).kind, "reset")
        db.put("strong", "n", 3)
        self.assertEqual(next(events).value, 3)
        events.close()
