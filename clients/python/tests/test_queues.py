"""Queues on a real node, and the worker against a server that fails."""

import asyncio
import json
import threading
import time

from support import Case, ClusterCase, Relay, serve, until

import ringfort

ROW = {"id": "1", "group": None, "try": 1, "tries": 5, "receipt": "r", "start_within_ms": 60_000, "content_type": "", "value": 1}
TAKEN = 200, {}, json.dumps({"jobs": [ROW]}).encode()
PAGE = 200, {}, b"<h1>Sign in</h1>"


class QueuesTest(ClusterCase):
    def queue(self, name):
        self.db.create_bucket(name, "queue")
        return self.db.queue(name)

    def listed(self, queue, group):
        return self.db.request("GET", f"/v1/queue/{queue.name}/jobs", query={"group": group}).json()["jobs"]

    def test_values_come_back_as_they_were_put_and_in_order(self):
        queue, values = self.queue("values"), [None, "12", "", b"12", b"", b"\xff", "\0", {"é": [2**70]}]
        ids = [queue.put(value, group="a/b +é", ttl=3600) for value in values]
        for id, value in zip(ids, values, strict=True):
            (job,) = queue.take(group="a/b +é")
            self.assertEqual((job.id, job.group, job.try_, job.value), (id, "a/b +é", 1, value))
            job.done()
        self.assertEqual(queue.take(), [])
        self.assertRaises(ringfort.Fenced, job.extend)

    def test_a_put_counts_once_and_a_full_group_refuses_it(self):
        queue, relay = self.queue("puts"), Relay(self.urls[0])
        relay.lose = 1
        self.client(relay.url, discover=False).queue("puts").put(1, group="g", delay=3600)
        self.assertEqual(queue.put(2, group="g", once="a b"), queue.put(2, group="g", once="a b"))
        self.assertRaises(ValueError, queue.put, 2, once="a\nb")
        until(lambda: queue.counts().delayed == 2)
        for _ in range(4):
            queue.put("x" * 60_000, group="g")
        self.assertRaisesRegex(ringfort.Refused, "429 group_full", queue.put, "x" * 60_000, group="g")
        self.assertEqual(queue.cancel(group="g"), 6)

    def test_a_duplicate_says_so_but_the_repeat_of_a_put_without_a_key_is_none(self):
        queue, relay = self.queue("duplicates"), Relay(self.urls[0])
        first = queue.put_job(1, group="g", once="a")
        self.assertFalse(first.duplicate)
        self.assertEqual(queue.put_job(1, group="g", once="a"), ringfort.PutResult(first.id, duplicate=True))

        relay.lose = 1
        repeated = self.client(relay.url, discover=False).queue(queue.name).put_job(2, group="g")
        self.assertEqual((repeated.duplicate, relay.lose, queue.cancel(group="g")), (False, 0, 2))

    def test_a_worker_reports_each_end(self):
        queue, stop, seen = self.queue("ends"), threading.Event(), []
        ids = [queue.put(value, group="g", tries=2, backoff=0.001) for value in ("raise", "refuse", "stop")]

        def handle(job):
            seen.append(job.value)
            if job.value == "raise":
                raise OSError("\udcff\0😀\\u0000" + "😀" * 100_000)
            return job.fail("no", retry=False) if job.value == "refuse" else stop.set()

        with self.assertLogs("ringfort"):
            queue.work(handle, stop=stop)
        self.assertEqual(seen, ["raise", "raise", "refuse", "stop"])
        self.assertEqual([job.error[:17] for job in queue.dead()], ["no", "OSError: \\udcff\0😀"])
        self.assertEqual((queue.retry(ids[0]), queue.drop(all=True), queue.cancel(group="g")), ((1, 0), 1, 1))

    def test_a_worker_extends_its_lease_and_hears_of_a_cancel(self):
        queue, stop = self.queue("leases"), threading.Event()
        queue.put(1, group="g")

        def handle(job):
            stop.set()
            first = self.listed(queue, "g")[0].get("until", "")
            until(lambda: self.listed(queue, "g")[0].get("until", "") > first)
            queue.cancel(job.id)
            until(lambda: job.is_lost)

        with self.assertLogs("ringfort") as logs:
            queue.work(handle, lease=2, stop=stop)
        self.assertIn("has lost the job", logs.output[0])

    def test_an_async_function_finishes_no_job(self):
        queue, coroutine = self.queue("async"), asyncio.sleep(0)
        self.addCleanup(coroutine.close)
        queue.put(1, group="g", tries=1)
        self.assertRaises(TypeError, queue.work, asyncio.sleep)
        self.assertRaises(TypeError, queue.work, lambda _: coroutine)
        self.assertEqual([job.cause for job in queue.dead()], ["failed"])


class WorkerTest(Case):
    def test_an_unreadable_answer_is_no_success_and_no_empty_queue(self):
        for body in (PAGE[2], b'{"id":"7","jobs":{}}', b'{"jobs":[{}]}'):
            queue = self.client(serve(self, lambda _, body=body: (200, {}, body)), timeout=0.01).queue("q")
            self.assertRaises(ringfort.Unavailable, queue.take)
            self.assertRaises(ringfort.UnknownOutcome, queue.put, 1)
            self.assertRaises(ringfort.UnknownOutcome, queue.cancel, "1")

    def test_a_worker_pauses_as_asked_and_reports_after_an_outage(self):
        answers = [PAGE, (200, {"Retry-After": "1"}, b'{"jobs":[]}'), TAKEN, (200, {}, b"{}"), (204, {}, b"")]
        stop, asked = threading.Event(), []

        def answer(request):
            asked.append((request.path.removeprefix("/v1/queue/q/")[:4], time.monotonic()))
            if len(answers) == 1:
                stop.set()
            return answers.pop(0)

        with self.assertLogs("ringfort"):
            self.client(serve(self, answer), timeout=0.01).queue("q").work(lambda _: None, lease=600, stop=stop)
        self.assertEqual([verb for verb, _ in asked[:5]], ["take"] * 3 + ["done"] * 2)
        self.assertGreaterEqual(asked[2][1] - asked[1][1], 1)

    def test_a_function_that_gives_up_a_lost_job_has_not_done_it(self):
        stop, asked = threading.Event(), []
        url = serve(self, lambda request: asked.append(request.path) or (TAKEN if "take" in request.path else PAGE))
        with self.assertLogs("ringfort"):
            self.client(url).queue("q").work(lambda job: (stop.set(), until(lambda: job.is_lost)), lease=0.2, stop=stop)
        self.assertEqual([path for path in asked if path.endswith(("done", "fail"))], [])

    def test_a_job_whose_answer_is_late_is_not_started(self):
        answers = [(200, {}, json.dumps({"jobs": [ROW | {"start_within_ms": 0}]}).encode()), (204, {}, b"")]
        stop, asked, ran = threading.Event(), [], []
        url = serve(self, lambda request: (asked.append(request.path), stop.set(), answers.pop(0))[-1])
        self.client(url).queue("q").work(ran.append, stop=stop)
        self.assertEqual((ran, asked[1:]), ([], ["/v1/queue/q/fail"]))
