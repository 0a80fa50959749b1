"""The client against three real nodes. Relays in front of them make one slow, or lose its answers."""

import os
import queue
import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest import mock

from support import ClusterCase, Relay, until

import ringfort
from ringfort.nodes import may_follow


def ranked(db):
    """The nodes after a request. A probe may time out, and only a request starts the next ranking."""
    db.get("lww", "k")
    return db.nodes


class ClientTest(ClusterCase):
    """The tests share a cluster and run in the order of their names. The last one kills a node."""

    nodes = "3"

    def test_any_key_and_value_comes_back_from_get_and_scan(self):
        rows = {"k/a b+c?#%": {"é": [1]}, "k/../x": "text", b"k/\xff": b"\x00\xff", "k/\u2028": "12", "k/0": None}
        for key, value in (rows | {"..": 2, ".": 1}).items():
            self.db.put("lww", key, value)
            self.assertEqual(self.db.get("lww", key).value, value)
        self.assertEqual({entry.key: entry.value for entry in self.db.scan("lww", "k/")}, rows)
        self.db.delete("lww", "..")
        self.assertIsNone(self.db.get("lww", ".."))
        with self.assertRaises(ringfort.Refused) as refused:
            self.db.get("misspelt", "k")
        self.assertEqual(refused.exception.code, "no_such_bucket")

    def test_siblings_are_never_chosen_silently(self):
        for value in (1, 2):
            self.db.request("PUT", "/v1/kv/siblings/k", value, headers={"Ringfort-Context": "none"})
        for entry in (self.db.get("siblings", "k"), *self.db.scan("siblings")):
            self.assertCountEqual(entry.values, [1, 2])
            self.assertRaises(ringfort.Siblings, getattr, entry, "value")

    def test_queries_go_through_all_pages(self):
        self.db.create_bucket("many")
        self.db.request("PUT", "/v1/buckets/many/indexes/n", {"field": "/n", "type": "number"})
        rows = "".join(f'{{"id":"{n:04}","n":{-n}}}\n' for n in range(2100))
        self.db.request("POST", "/v1/buckets/many/import", rows, query={"format": "ndjson", "key": "id"})
        self.assertEqual([int(entry.key) for entry in self.db.scan("many", start="0005")], list(range(5, 2100)))
        found = self.db.find("many", "n", start=-1500, before=0)
        self.assertEqual([entry.value["n"] for entry in found], list(range(-1500, 0)))
        self.assertEqual([entry.key for entry in self.db.find("many", "n", 0)], ["0000"])

    def test_a_busy_key_takes_more_writes_than_a_node_remembers(self):
        for number in range(80):
            self.db.put("lww", "busy", number)
        self.assertEqual(self.db.get("lww", "busy").value, 79)

    def test_it_finds_the_nodes_prefers_the_fastest_and_leaves_a_drained_one(self):
        slow = Relay(self.urls[0], delay=0.8)
        db = self.client([slow.url, Relay(self.urls[1]).url], discover=False)
        until(lambda: ranked(db)[-1] == slow.url)

        db = self.client(self.urls[0])
        until(lambda: sorted(ranked(db)) == self.urls)
        first = db.nodes[0]
        name = next(node["name"] for node in self.dev["nodes"] if node["url"] == first)
        command = [os.environ.get("RINGFORT_BINARY", "ringfort"), "drain", name]
        environment = os.environ | {"RINGFORT_URL": first, "RINGFORT_TOKEN": self.token}
        subprocess.run(command, env=environment, check=True, capture_output=True)
        self.addCleanup(subprocess.run, [command[0], "undrain", name], env=environment, check=True, capture_output=True)
        until(lambda: db.get("lww", "absent") is None and db.nodes[0] != first)

    def test_the_token_goes_to_no_unencrypted_address_of_another_machine(self):
        self.assertTrue(may_follow("https://n2.example", "https://n1.example"))
        self.assertFalse(may_follow("http://n2.example", "https://n1.example"))
        self.assertFalse(may_follow("http://127.0.0.1:7480", "https://n1.example"))

    def test_a_write_whose_answer_is_lost_is_repeated_only_where_that_is_safe(self):
        relay = Relay(self.urls[0])
        db = self.client(relay.url, discover=False)
        relay.lose = 1
        self.assertEqual(db.update("strong", "once", lambda count: count + 1, 0), 1)
        self.assertEqual((relay.writes, db.get("strong", "once").value), (2, 1))

        relay.lose = 1
        self.assertRaises(ringfort.UnknownOutcome, db.patch, "map", "k", {"visits": {"add": 1}})
        self.assertEqual((relay.writes, db.get("map", "k").value), (3, {"visits": 1}))

        relay.lose = 1
        db.request("POST", "/v1/kv/lww", "hello", query={"prefix": "once/"}, repeat=True)
        self.assertEqual((relay.writes, len(list(db.scan("lww", "once/")))), (5, 1))

        relay.lose = 10**6
        hasty = self.client(relay.url, discover=False, timeout=1)
        self.assertRaises(ringfort.UnknownOutcome, hasty.put, "lww", "lost", 1)

    def test_a_refused_repeat_is_no_proof_that_the_write_failed(self):
        self.db.create_bucket("brief")
        relay = Relay(self.urls[0])
        direct = self.client(self.urls[0], discover=False)
        until(lambda: "brief" in direct.request("GET", "/v1/buckets").text)
        token = direct.request("POST", "/v1/tokens", {"name": "brief", "scopes": ["data"]}).json()["token"]
        relay.lose, relay.on_loss = 1, lambda: direct.request("DELETE", "/v1/tokens/brief")
        with ringfort.Client(relay.url, token, discover=False) as db:
            self.assertRaises(ringfort.UnknownOutcome, db.put, "brief", "k", 1)
        self.assertEqual(direct.get("brief", "k").value, 1)

    def test_a_write_that_reached_no_node_is_known_to_have_failed(self):
        with socket.socket() as deaf:
            deaf.bind(("127.0.0.1", 0))
            db = self.client(f"http://127.0.0.1:{deaf.getsockname()[1]}", timeout=0.3)
            self.assertRaises(ringfort.Unavailable, db.patch, "map", "k", {"visits": {"add": 1}})
            self.assertRaises(ringfort.Unavailable, next, db.watch("lww"))

    def test_a_proxy_gets_no_token_and_its_redirect_is_no_success(self):
        class Redirect(BaseHTTPRequestHandler):
            def do_PUT(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response_only(308)
                self.send_header("Location", "https://n1.example/")
                self.end_headers()

        proxy = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Redirect))
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        self.addCleanup(proxy.shutdown)
        url = f"http://127.0.0.1:{proxy.server_port}"
        self.assertRaisesRegex(ringfort.Refused, "n1.example", self.client(url).put, "lww", "k", 1)
        with mock.patch.dict(os.environ, {"http_proxy": url, "no_proxy": ""}):
            self.client(self.urls).put("lww", "past the proxy", 1)
        self.assertRaisesRegex(ValueError, "one line", ringfort.Client, url, "rf_a\nb")

    def test_the_cache_answers_from_memory_until_a_change_or_an_expiry(self):
        relay = Relay(self.urls[0])
        cache, key = self.enterContext(self.client(relay.url, discover=False).cache("lww", "c/")), "c/\u2028"

        def is_kept():
            reads = relay.reads
            cache.get(key)
            return relay.reads == reads

        for value in (1, 2):
            until(is_kept)
            self.db.put("lww", key, value)
            until(lambda value=value: cache.get(key) and cache.get(key).value == value)
        self.db.put("lww", key, 3, ttl=2)
        until(lambda: cache.get(key) is None)

    def test_a_cached_result_is_computed_once_for_each_state_of_its_source(self):
        computed = []

        def double():
            computed.append(self.db.get("lww", "source").value)
            return computed[-1] * 2

        for value in (1, 2):
            self.db.put("lww", "source", value)
            self.assertRaises(ZeroDivisionError, self.db.cached, "lww", "result", lambda: 1 / 0, ["lww/source"])
            for _ in range(2):
                self.assertEqual(self.db.cached("lww", "result", double, ["lww/source"]), value * 2)
        self.assertEqual(computed, [1, 2])

    def test_a_document_has_a_version_for_each_time(self):
        self.assertIsNone(self.db.document("tariff"))
        later = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
        self.db.put_document("tariff", [2], later, self.db.put_document("tariff", [1]))
        staged = until(lambda: (found := self.db.document("tariff", later)) and found.version == 2 and found)
        self.assertEqual(staged, ringfort.Document(2, [2], later, is_final=False))
        self.assertEqual(self.db.document("tariff").value, [1])
        self.db.put_document("first", [1], if_match=0)
        self.assertRaises(ringfort.ConditionFailed, self.db.put_document, "first", [2], if_match=0)

    def test_an_id_has_one_holder_and_a_silent_one_is_fenced(self):
        one, two = self.db.program("one", "http://one.example", patience=3), self.enterContext(self.db.program("two"))
        held = one.hold("register", "a/b")
        held.save({"n": 1})
        with self.assertRaises(ringfort.HeldByOther) as refused:
            two.hold("register", "a/b")
        self.assertEqual(refused.exception.holder, "http://one.example")
        one.close()

        def taken():
            with suppress(ringfort.HeldByOther):
                return two.hold("register", "a/b")

        with until(taken) as again:
            self.assertEqual((again.state, again.fence), ({"n": 1}, held.fence + 1))
            self.assertRaises(ringfort.Fenced, held.save, {"n": 2})
            self.assertEqual((held.is_valid, again.is_valid), (False, True))
        self.assertIsNone(self.db.request("GET", "/v1/register/register/a%2Fb").json()["holder"])

    def test_an_exception_fails_a_try_and_heartbeats_keep_the_next_one(self):
        self.db.request("PUT", "/v1/tasks/job", {"cron": "0 0 1 1 *"})
        self.db.request("POST", "/v1/tasks/job/run")
        with self.db.program("worker", patience=5) as program:
            with self.assertRaises(KeyError), program.take("job") as first:
                raise KeyError
            with program.take("job") as run:
                granted = run.good_until
                until(lambda: run.good_until > granted)
                run.check()
                run.note = "done"
        self.assertEqual((run.tick, run.try_number, run.fence), (first.tick, 2, first.fence + 1))
        last = until(lambda: self.db.request("GET", "/v1/tasks/job").json()["last"])
        self.assertEqual((last["outcome"], last["note"]), ("ok", "done"))

    def test_a_run_is_not_stuck_when_the_answer_to_its_take_or_its_report_is_lost(self):
        relay = Relay(self.urls[0])
        db = self.client(relay.url, discover=False, timeout=3)
        db.request("PUT", "/v1/tasks/single", {"always": True})
        program = self.enterContext(db.program("unlucky"))
        relay.lose, relay.writes_with = 1, b"/take"
        with self.assertRaises(ringfort.UnknownOutcome), program.take("single") as first:
            self.assertEqual((relay.lose, first.fence), (0, 1))
            relay.refuse = b"/done"
        relay.refuse = None
        with program.take("single") as second:
            self.assertEqual(second.fence, 2)

    def test_a_batch_of_a_sink_comes_again_until_the_loop_has_finished_it(self):
        self.db.create_bucket("orders")
        self.db.request("PUT", "/v1/sinks/out", {"buckets": ["orders"], "to": "pull"})
        self.db.put("orders", "1", {"item": 7})
        dropped = next(self.db.consume("out", lease=1))[0]
        until(
            lambda: dropped["id"] in [event["id"] for batch in self.db.consume("out", follow=False) for event in batch]
        )
        hours = lambda: self.db.request("GET", "/v1/sinks/out/balance").json()["hours"]
        until(lambda: not list(self.db.consume("out", follow=False)) and not any(hour["waiting"] for hour in hours()))

    def test_z_counters_a_held_id_and_a_watch_outlive_their_node(self):
        db, events = self.client(self.urls), queue.Queue()
        held = self.enterContext(db.program("survivor")).hold("register", "kept")

        def listen():
            with suppress(ringfort.Unavailable):
                for event in watcher.watch("lww", "w/"):
                    events.put(event)

        watcher, acked, in_doubt = self.client(self.urls[0]), [], []
        threading.Thread(target=listen, daemon=True).start()
        self.assertEqual(events.get(timeout=60).kind, "reset")
        db._nodes.rank_at, db._nodes.order = float("inf"), list(self.urls)

        def count():
            for _ in range(15):
                try:
                    acked.append(db.update("strong", "counter", lambda count: count + 1, 0))
                except ringfort.UnknownOutcome as error:
                    in_doubt.append(error)

        until(lambda: sorted(ranked(watcher)) == self.urls)
        with ThreadPoolExecutor(4) as pool:
            counters = [pool.submit(count) for _ in range(4)]
            until(lambda: len(acked) >= 10)
            os.killpg(self.dev["nodes"][0]["pid"], signal.SIGKILL)
            for counter in counters:
                counter.result()
        self.assertEqual(len(set(acked)), len(acked))
        self.assertLessEqual(len(in_doubt), 8)
        self.assertIn(db.get("strong", "counter").value, range(len(acked), len(acked) + len(in_doubt) + 1))
        held.save("still mine")

        until(lambda: events.get(timeout=60).kind == "lost")
        self.assertEqual(events.get(timeout=60).kind, "reset")
        until(lambda: db.put("lww", "w/1", 1) or events.get(timeout=60) == ringfort.Event("put", "w/1"))
