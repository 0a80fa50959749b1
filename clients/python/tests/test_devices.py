"""Topics, presence, the watch with values, expiry, and the holds of one program."""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from unittest import mock

from support import ClusterCase, Relay, until

import ringfort


class DevicesTest(ClusterCase):
    def test_a_subscriber_gets_stored_and_new_messages_once(self):
        relay = Relay(self.urls[0])
        db, relay.lose = self.client(relay.url, discover=False), 1
        keys = [db.publish("lww", "room/", number) for number in range(5)]
        self.assertEqual(keys, sorted(keys))
        self.assertEqual(uuid.UUID(keys[0].removeprefix("room/")[:36]).version, 7)
        with mock.patch("ringfort.topics.RELIST_AFTER", 1), closing(db.subscribe("lww", "room/")) as messages:
            self.assertEqual([next(messages).key for _ in keys], keys)
            for value in [*range(20), "x" * 70_000]:
                db.publish("lww", "room/", value)
                self.assertEqual(next(messages).value, value)

    def test_a_watch_gives_siblings_and_the_expiry(self):
        with closing(self.db.watch("siblings", values=True)) as events:
            self.assertRaises(ValueError, getattr, next(events), "value")
            self.db.put("siblings", "k", None, ttl=3600)
            event = next(events)
            self.assertIsNone(event.value)
            self.assertTrue(3500 < event.expires - time.monotonic() < 3600)
            self.db.request("PUT", "/v1/kv/siblings/k", 2, headers={"Ringfort-Context": "none"})
            self.assertCountEqual(next(events).values, [None, 2])

    def test_a_slow_reader_with_a_wrong_clock_gets_nothing_that_has_expired(self):
        self.enterContext(mock.patch("time.time", return_value=0))
        self.db.create_bucket("commands")
        self.db.request("PUT", "/v1/buckets/commands/indexes/n", {"field": "/n", "type": "number"})
        put = lambda key, ttl=None: self.db.put("commands", key, {"n": int(key)}, ttl=ttl)
        put("1")
        until(lambda: list(self.db.find("commands", "n")))
        live = self.enterContext(closing(self.db.subscribe("commands", "")))
        events = self.enterContext(closing(self.db.watch("commands", values=True)))
        self.assertEqual((next(live).key, next(events).kind), ("1", "reset"))
        put("2", ttl=1)
        put("3")
        stored = self.enterContext(closing(self.db.subscribe("commands", "")))
        lists = [self.db.scan("commands"), self.db.find("commands", "n"), stored]
        self.assertEqual([next(one).key for one in lists], ["1"] * 3)
        until(lambda: self.db.get("commands", "2") is None)
        self.assertEqual([next(one).key for one in [*lists, live]], ["3"] * 4)
        self.assertEqual({one.key: one.kind for one in (next(events), next(events))}, {"2": "delete", "3": "put"})

    def test_an_id_is_present_until_it_leaves(self):
        relay = Relay(self.urls[0])
        db, errors = self.client(relay.url, discover=False), []
        with closing(self.db.watch("map", values=True)) as events:
            next(events)
            with self.db.arrive("map", "a/1", "12"):
                (one,) = self.db.present("map")
                self.assertEqual((one.id, one.state, one.value), ("a/1", "present", "12"))
                self.assertEqual(next(events), ringfort.Event("put", "a/1", True, ("12",)))
            self.assertEqual(list(self.db.present("map", "a/")), [])
        self.assertRaises(TypeError, db.arrive, "map", "b", b"bytes")

        with db.arrive("map", "b", ttl=1, on_error=errors.append):
            db._nodes.timeout, relay.refuse = 0.1, b"/presence/"
            until(lambda: errors)
            db._nodes.timeout, relay.refuse, writes = 20, None, relay.writes
            until(lambda: relay.writes > writes)

    def test_two_holds_of_one_program_exclude_each_other(self):
        program = self.enterContext(self.db.program("gateway"))

        def hold(_):
            with suppress(ringfort.HeldByOther):
                return program.hold("register", "id")

        with ThreadPoolExecutor(4) as pool:
            (first,) = filter(None, pool.map(hold, range(4)))
        first.release()
        with program.hold("register", "id") as second:
            first.release()
            self.assertEqual((first.is_valid, second.is_valid), (False, True))
            second.save(1)
            program.close()
            self.assertFalse(second.is_valid)

    def test_a_hold_that_has_failed_does_not_release_its_successor(self):
        with self.db.program("unlucky") as program:
            with program.hold("register", "again") as first:
                self.db.request(
                    "PUT", "/v1/register/register/again", 1, headers={"Ringfort-Fence": "1", "If-Match": "*"}
                )
                self.assertRaises(ringfort.ConditionFailed, first.save, 2)
                second = program.hold("register", "again")
            second.save(3)
