"""A forked child uses the client, and leaves alone what its parent owns."""

import os
import signal
import traceback
from contextlib import ExitStack

from support import ClusterCase, Relay, until

import ringfort


class ForkTest(ClusterCase):
    def fork(self, work):
        child = os.fork()
        if not child:
            try:
                signal.alarm(30)
                work()
                os._exit(0)
            finally:
                traceback.print_exc()
                os._exit(1)
        return child

    def join(self, child):
        self.assertEqual(os.waitpid(child, 0)[1], 0, "the child has failed")

    def test_children_have_their_own_connections_locks_and_ids(self):
        def work(number):
            for _ in range(50):
                self.assertEqual(self.db.get("lww", f"own/{number}").value, number)
            self.db.publish("lww", "forked/", number)
            self.db.close()

        for number in range(3):
            self.db.put("lww", f"own/{number}", number)
        with self.db._nodes.lock:
            children = [self.fork(lambda number=number: work(number)) for number in range(3)]
        for child in children:
            self.join(child)
        self.assertCountEqual([entry.value for entry in self.db.scan("lww", "forked/")], range(3))

    def test_a_child_holds_releases_and_reports_nothing_of_its_parent(self):
        self.db.request("PUT", "/v1/tasks/job", {"always": True})
        with ExitStack() as blocks:
            program = blocks.enter_context(self.db.program("parent"))
            held = blocks.enter_context(program.hold("register", "id"))
            run = blocks.enter_context(program.take("job"))

            def work():
                self.assertEqual((held.is_valid, program.life), (False, None))
                self.assertRaises(ringfort.Fenced, held.save, "child")
                self.assertRaises(ringfort.Fenced, run.check)
                self.assertRaisesRegex(ringfort.Unavailable, "parent", program.hold, "register", "other")
                self.assertRaisesRegex(ringfort.Unavailable, "parent", program.take("job").__enter__)
                blocks.close()
                with self.db.program("child") as own:
                    self.assertRaises(ringfort.HeldByOther, own.hold, "register", "id")

            self.join(self.fork(work))
            held.save("parent")
            self.db.request("POST", "/v1/tasks/job/beat", {"fence": run.fence})

    def test_a_child_does_not_end_the_presence_of_its_parent(self):
        with self.db.arrive("lww", "parent") as presence:
            self.join(self.fork(presence.leave))
            self.assertEqual([one.id for one in self.db.present("lww")], ["parent"])

    def test_a_watch_goes_on_in_both(self):
        events = self.db.watch("lww", "w/")
        self.addCleanup(events.close)
        self.assertEqual(next(events).kind, "reset")

        def work():
            self.assertEqual([next(events).kind, next(events).kind], ["lost", "reset"])
            self.db.put("lww", "w/1", 1)
            self.assertEqual(next(events), ringfort.Event("put", "w/1"))

        self.join(self.fork(work))
        self.assertEqual(next(events), ringfort.Event("put", "w/1"))

    def test_the_cache_of_a_child_follows_changes(self):
        relay = Relay(self.urls[0])
        cache = self.enterContext(self.client(relay.url, discover=False).cache("lww", "c/"))
        self.db.put("lww", "c/1", "old")
        until(lambda: (reads := relay.reads, cache.get("c/1")) and relay.reads == reads)

        def work():
            self.db.put("lww", "c/1", "new")
            until(lambda: cache.get("c/1").value == "new")

        self.join(self.fork(work))

    def test_a_child_confirms_no_batch_of_its_parent(self):
        self.db.create_bucket("orders")
        self.db.request("PUT", "/v1/sinks/out", {"buckets": ["orders"], "to": "pull"})
        self.db.put("orders", "1", 1)
        relay = Relay(self.urls[0])
        relay.writes_with = b"/done"
        batches = self.client(relay.url, discover=False).consume("out", follow=False)
        until(lambda: any(hour["waiting"] for hour in self.db.request("GET", "/v1/sinks/out/balance").json()["hours"]))
        next(batches)
        self.join(self.fork(lambda: list(batches)))
        self.assertEqual(relay.writes, 0)
