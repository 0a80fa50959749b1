"""Calls of the app in clients/test-app."""

import json
import os
import tempfile
from pathlib import Path

from support import ClusterCase, Relay, serve

import ringfort

PROBLEM = {"content-type": "application/problem+json"}
UNAVAILABLE = {"code": "app_unavailable", "outcome": "failed"}


class AppTest(ClusterCase):
    dev_options = ("--app", Path(__file__).resolve().parents[2] / "test-app")

    def calls(self, name):
        return self.db.get("lww", f"app/{name}").value

    def test_values_and_headers_go_there_and_back(self):
        for value in ({"é": [1]}, "12", b"\0\xff", 0, None):
            answer = self.db.call_app("POST", "/app/echo", value, headers={"X-Own": "1"})
            self.assertEqual((answer.status, answer.headers["X-Own"], answer.value), (200, "1", value))
        for path in ("echo", "/app/../v1/status"):
            self.assertRaises(ValueError, self.db.call_app, "GET", path)

    def test_any_status_of_the_app_is_returned_even_with_the_words_of_a_node(self):
        for status in (303, 404, 429, 500, 503):
            answer = self.db.call_app(
                "POST", f"/app/own?status={status}", UNAVAILABLE, headers=PROBLEM | {"Location": "/"}
            )
            self.assertEqual((answer.status, answer.value), (status, UNAVAILABLE))
        self.assertEqual(self.calls("own"), 5)

    def test_a_refusal_and_a_failed_handler_raise_at_once(self):
        self.assertRaisesRegex(ringfort.Refused, "413", self.db.call_app, "POST", "/app/fails", bytes(70_000))
        for method, kind in [("POST", ringfort.UnknownOutcome), ("GET", ringfort.Refused), ("HEAD", ringfort.Refused)]:
            self.assertRaisesRegex(kind, "500", self.db.call_app, method, "/app/fails?throw")
        self.assertEqual(self.calls("fails"), 3)

    def test_a_write_goes_to_another_node_only_if_it_had_no_effect(self):
        def after(status, problem):
            answer = (status, PROBLEM, json.dumps(problem).encode()) if problem else (status, {}, b"a proxy's page")
            db = self.client([serve(self, lambda _: answer), *self.urls], discover=False)
            db._nodes.rank_at = float("inf")  # or the real node could come first
            return db

        for first in [(503, UNAVAILABLE), (429, {"code": "too_many_requests"})]:
            self.assertEqual(after(*first).call_app("POST", "/app/moved").status, 200)
        for first in [(429, {"code": "app_unfinished", "outcome": "unknown"}), (503, None), (200, None)]:
            self.assertRaises(ringfort.UnknownOutcome, after(*first).call_app, "POST", "/app/moved")
        unsent_file = after(412, {"code": "condition_failed", "outcome": "unknown"})
        self.assertRaises(ringfort.UnknownOutcome, unsent_file.call_app, "POST", "/app/moved")
        self.assertEqual(after(503, None).call_app("GET", "/app/moved").status, 200)
        self.assertEqual(self.calls("moved"), 3)

    def test_a_call_whose_answer_is_lost_runs_once(self):
        relay = Relay(self.urls[0])
        relay.lose = 1
        self.assertRaises(ringfort.UnknownOutcome, self.client(relay.url, discover=False).call_app, "PUT", "/app/lost")
        self.assertEqual(self.calls("lost"), 1)

    def test_a_live_stream_has_the_changes_of_its_prefix(self):
        events = self.db.watch_app("/app/live?live=room/")
        self.assertEqual(next(events).kind, "reset")

        self.db.put("lww", "rooms", 0)
        self.db.put("lww", "room/1", {"é": 1})
        self.assertEqual(next(events), ringfort.Event("put", "room/1", values=({"é": 1},)))
        self.db.put("lww", "room/2", bytes(70_000))
        self.assertIn(ringfort.Event("put", "room/2"), events)
        self.db.delete("lww", "room/1")
        self.assertIn(ringfort.Event("delete", "room/1"), events)

    def test_a_live_stream_is_renewed_at_its_node_moves_on_otherwise_and_hands_out_no_expired_value(self):
        value = {"content_type": "text/plain", "text": "old", "expires": "2000-01-01T00:00:00Z"}
        expired = json.dumps({"key": "a", "etag": '"1"', "deleted": False, **value})
        put = ringfort.Event("put", "a")
        for reason, after in [("renew", put), ("moved", ringfort.Event("reset"))]:
            body = f'event: change\ndata: {expired}\n\nevent: end\ndata: {{"reason":"{reason}"}}\n\n'.encode()
            db = self.client([serve(self, lambda _, body=body: (200, {}, body)), *self.urls], discover=False)
            db._nodes.rank_at = float("inf")  # or the real node could come first

            events = db.watch_app("/app/renewed?live=room/")
            self.assertEqual([next(events) for _ in range(3)], [put, ringfort.Event("lost"), after])

    def test_a_file_is_resumed_after_each_break(self):
        relay = Relay(self.urls[0])
        relay.cut_after = 200_000
        db = self.client(relay.url, discover=False)
        to = Path(self.enterContext(tempfile.TemporaryDirectory()), "image")
        for content in (b"", os.urandom(1_000_000)):
            stored = self.db.put_file("served", "image", content)
            self.assertEqual(b"".join(db.read_app_file("/app/cut?file=image")), content)
            for left in (content[:1000], b"of another version"):
                to.with_suffix(".part").write_bytes(left)
                self.assertEqual(db.download_app_file("/app/cut?file=image", to).sha256, stored.sha256)
                self.assertEqual(to.read_bytes(), content)

        self.assertRaises(ringfort.ConditionFailed, next, db.read_app_file("/app/cut?file=image", if_match='"old"'))
        self.assertRaisesRegex(ringfort.Refused, "no_such_key", db.download_app_file, "/app/cut?file=absent", to)

    def test_another_response_than_the_stream_or_the_file_raises_at_once(self):
        for call in (self.db.watch_app, self.db.read_app_file):
            for query, status in [("status=200", "^200"), ("status=403", "^403"), ("throw", "^500")]:
                self.assertRaisesRegex(ringfort.Refused, status, next, call(f"/app/{call.__name__}?{query}"))
            self.assertEqual(self.calls(call.__name__), 3)
            self.assertRaises(ValueError, call, "/app/../v1/status")

    def test_an_object_gets_its_argument_unchanged_or_not_at_all(self):
        for value in ({"é": [1.5]}, "12", 2**53, False, None):
            self.assertEqual(self.db.call_object("Counter", "../é", "echo", value), value)
        self.assertEqual(self.db.call_object("Counter", "../é", "echo"), "nothing")
        for value in (b"1", {1}, {1: 2}, float("nan"), [2**53 + 1]):
            self.assertRaises((TypeError, ValueError), self.db.call_object, "Counter", "../é", "echo", value)

    def test_a_call_of_an_object_is_repeated_only_with_a_once_key(self):
        relay = Relay(self.urls[0])
        db = self.client(relay.url, discover=False)
        relay.lose = 2
        self.assertRaises(ringfort.UnknownOutcome, db.call_object, "Counter", "lost", "add", 1)
        self.assertEqual(db.call_object("Counter", "lost", "add", 10, once="a"), 11)
        self.assertEqual(relay.writes, 3)

    def test_a_failed_method_is_not_repeated(self):
        relay = Relay(self.urls[0])
        db = self.client(relay.url, discover=False)
        for once, relay.lose, kind in [
            (None, 0, ringfort.Refused),
            ("a", 0, ringfort.Refused),
            ("a", 1, ringfort.UnknownOutcome),
        ]:
            self.assertRaisesRegex(kind, "500 method_failed", db.call_object, "Counter", "fails", "fail", once=once)
        self.assertEqual(relay.writes, 4)

    def test_an_answer_without_a_result_leaves_the_call_in_doubt(self):
        def add(answer, once):
            db = self.client([serve(self, lambda _: answer), *self.urls], discover=False)
            db._nodes.rank_at = float("inf")  # or the real node could come first
            return db.call_object("Counter", "proxy", "add", 1, once=once)

        for answer in [(200, {}, b"{}"), (200, {}, b'{"result":'), (204, {}, b""), (500, {}, b"a proxy's page")]:
            self.assertRaises(ringfort.UnknownOutcome, add, answer, None)
            self.assertEqual(add(answer, "a"), 1)
