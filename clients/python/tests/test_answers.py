"""The client against a server that asks for a pause, or gives answers that no node gives."""

import json
import time
from email.utils import formatdate

from support import Case, serve

import ringfort

PROBLEM = {"Content-Type": "application/problem+json"}
BUSY = json.dumps({"code": "too_many_requests"}).encode()


class AnswersTest(Case):
    def test_a_node_gets_no_request_during_its_pause(self):
        # The server's clock is years from ours.
        by_date = {"Date": formatdate(10**9, usegmt=True), "Retry-After": formatdate(10**9 + 95, usegmt=True)}
        get, watch = lambda db: db.get("b", "k"), lambda db: next(db.watch("b"))
        for headers, call, timeout, left in [
            ({"Retry-After": "95"}, get, 0.3, 95),
            (by_date, get, 0.3, 95),
            ({"Retry-After": "9" * 5000}, get, 0.3, 300),
            ({"Retry-After": "95"}, watch, 0.7, 95),
        ]:
            asked = []
            url = serve(self, lambda _, asked=asked, headers=headers: asked.append(1) or (429, PROBLEM | headers, BUSY))
            with self.assertRaises(ringfort.Unavailable) as raised:
                call(self.client(url, timeout=timeout))
            self.assertEqual(len(asked), 1)
            self.assertTrue(left - 60 < raised.exception.retry_after <= left)

    def test_a_request_goes_on_after_the_pause_or_at_another_node(self):
        times = []

        def answer(_):
            times.append(time.monotonic())
            return (429, PROBLEM | {"Retry-After": "1"}, BUSY) if len(times) == 1 else (200, {}, b"{}")

        url = serve(self, answer)
        self.client(url).put("b", "k", 1)
        self.assertGreaterEqual(times[1] - times[0], 1)
        self.client([serve(self, lambda _: (429, PROBLEM | {"Retry-After": "95"}, BUSY)), url]).put("b", "k", 1)

    def test_a_request_goes_to_the_standby_that_the_primary_has_named(self):
        written = []
        standby = serve(self, lambda request: written.append(request.body) or (200, {}, b"{}"))
        nodes = (200, {}, json.dumps({"nodes": [], "standby": [standby]}).encode())
        primary = serve(self, lambda _: (503, PROBLEM, b'{"code":"standby"}'), nodes)

        self.client(primary).put("b", "k", 1)

        self.assertEqual(written, [b"1"])

    def test_a_page_of_a_proxy_is_no_success_and_no_value(self):
        db = self.client(serve(self, lambda _: (200, {"Content-Type": "text/html"}, b"<h1>Sign in</h1>")))
        for write in (lambda: db.put("b", "k", 1), lambda: db.delete("b", "k"), lambda: db.patch("b", "k", {})):
            self.assertRaises(ringfort.UnknownOutcome, write)
        for read in (lambda: db.get("b", "k"), lambda: next(db.scan("b")), lambda: db.cached("b", "k", int)):
            self.assertRaises(ringfort.Unavailable, read)
        cut_off = self.client(serve(self, lambda _: (400, PROBLEM, b'{"code')))
        self.assertRaises(ringfort.Refused, cut_off.get, "b", "k")

    def test_a_watch_says_reset_after_an_unreadable_event(self):
        stream = b"event: reset\ndata: {}\n\nevent: change\ndata: " + b"[" * 20_000 + b"\n\n"
        events = self.client(serve(self, lambda _: (200, {}, stream))).watch("b")
        self.assertEqual([next(events).kind for _ in range(3)], ["reset", "lost", "reset"])
        events.close()

    def test_a_record_names_the_fields_that_it_lacks(self):
        headers = {"ETag": '"1"', "Ringfort-Unavailable-Fields": "balance, stock"}
        entry = self.client(serve(self, lambda _: (200, headers, b"{}"))).get("b", "k")
        self.assertEqual(entry.unavailable_fields, ("balance", "stock"))

    def test_a_value_that_expires_on_its_way_is_absent(self):
        def answer(_):
            time.sleep(0.02)
            return 200, {"ETag": '"1"', "Ringfort-Expires-In-Ms": "10"}, b"1"

        self.assertIsNone(self.client(serve(self, answer)).get("b", "k"))

    def test_a_listed_expiry_counts_from_the_request(self):
        rows = [{"key": str(ms), "etag": '"1"', "value": 1, "expires_in_ms": ms} for ms in (0, 86_400_000)]

        def answer(request):
            if "?" not in request.path:
                return 404, PROBLEM, b'{"code":"no_such_key"}'
            return 200, {"Date": "Mon, 31 Dec 2001 00:00:00 GMT"}, json.dumps({"keys": rows, "next": None}).encode()

        (entry,) = self.client(serve(self, answer)).scan("b")
        self.assertEqual(entry.key, "86400000")
        self.assertAlmostEqual(entry.expires - time.monotonic(), 86_400, delta=100)
