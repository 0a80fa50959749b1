"""Queues on a real node, and the worker against a server that fails."""

import asyncio
import json
import threading
import time
from unittest import mock

from support import Case, ClusterCase, Relay, serve, until

import ringfort

ROW = {
    "id": "1",
    "group": None,
    "try": 1,
    "tries": 5,
    "receipt": "r",
    "start_within_ms": 60_000,
    "content_type": "",
    "value": 1,
}
TAKEN = 200, {}, json.dumps({"jobs": [ROW]}).encode()
PAGE = 200, {}, b"<h1>Sign in</h1>"
NOTED = 204, {}, b""


def taken(**fields):
    return 200, {}, json.dumps({"jobs": [ROW | fields]}).encode()


def problem(status, code):
    return status, {"Content-Type": "application/problem+json"}, json.dumps({"code": code}).encode()


def raising(error):
    def handle(_):
        raise error

    return handle


class OneJob:
    """A worker whose server hands out a job with these `fields`. `answers` go by the last segment of the path."""

    def __init__(self, test, answers=None, **fields):
        self.answers = {"take": (200, {}, json.dumps({"jobs": [ROW | fields]}).encode())} | (answers or {})
        self.stop, self.reports, self.on_take = threading.Event(), [], lambda: None
        self.db = test.client(serve(test, self.answer), timeout=0.01)

    def answer(self, request):
        verb = request.path.split("?")[0].split("/")[-1]
        if verb == "take":
            self.on_take()
        elif verb in ("done", "fail", "release"):
            self.reports.append(verb)
            self.stop.set()

        return self.answers.get(verb, (204, {}, b""))

    def run(self, handle):
        """Works until the job is reported, and returns the reports."""
        self.stop.clear()
        self.reports.clear()

        self.db.queue("q").work(handle, stop=self.stop)
        return self.reports


class Script:
    """A worker whose two servers give these answers in turn. It is stopped before the last. An answer may be a function."""

    def __init__(self, test, *answers, timeout=30):
        self.answers, self.stop, self.asked, self.bodies = list(answers), threading.Event(), [], []
        self.queue = test.client([serve(test, self.answer) for _ in range(2)], timeout=timeout).queue("q")

    def answer(self, request):
        body = json.loads(request.body or "{}")
        self.bodies.append(body)
        self.asked.append(request.path.split("?")[0].split("/")[-1] + ("+next" if "next" in body else ""))

        if len(self.answers) <= 1:
            self.stop.set()
        answer = self.answers.pop(0) if self.answers else NOTED
        return answer() if callable(answer) else answer

    def run(self, handle=lambda _: None, **options):
        """Returns the verbs of the requests."""
        self.queue.work(handle, stop=self.stop, **options)
        return self.asked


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

    def test_a_waiting_job_is_listed_and_retried(self):
        queue = self.queue("waiting")
        id = queue.put({"open": 7}, group="g", delay=3600)
        [job] = queue.waiting()
        self.assertEqual((job.id, job.group, job.value, job.state), (id, "g", {"open": 7}, "delayed"))
        self.assertEqual((queue.retry_now(id), queue.retry_now(group="g")), (1, 0))
        self.assertEqual([job.state for job in queue.waiting()], ["ready"])

    def test_a_busy_worker_needs_fewer_takes_than_jobs_and_keeps_their_order(self):
        for name, group in ("busy-any", None), ("busy-one", "a/b +é"):
            queue, relay, stop, seen = self.queue(name), Relay(self.urls[0]), threading.Event(), []
            relay.writes_with = b"/take?"
            for number in range(10):
                queue.put(number, group="a/b +é")

            def handle(job, seen=seen, stop=stop):
                seen.append((job.value, job.try_))
                if job.value == 9:
                    stop.set()

            self.client(relay.url, discover=False).queue(name).work(handle, group=group, stop=stop)
            self.assertEqual(seen, [(number, 1) for number in range(10)])
            self.assertIn(relay.writes, range(1, 10))
            self.assertEqual(self.listed(queue, "a/b +é"), [])

    def test_a_lost_answer_to_a_report_leases_at_most_one_job(self):
        queue, relay, stop = self.queue("lost"), Relay(self.urls[0]), threading.Event()
        relay.writes_with, relay.lose, relay.on_loss = b"/done", 1, stop.set
        for group in "abc":
            queue.put(1, group=group)

        self.client(relay.url, discover=False).queue(queue.name).work(lambda _: None, stop=stop)
        states = sorted(row["state"] for group in "abc" for row in self.listed(queue, group))
        self.assertIn(states, (["ready", "running"], ["ready", "ready"]))
        self.assertGreaterEqual(relay.writes, 2)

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

    def test_a_release_gives_the_try_back(self):
        queue, stop = self.queue("releases"), threading.Event()
        id = queue.put(1, group="g", tries=1)

        (first,) = queue.take(group="g")
        first.release()
        first.release()
        self.assertRaises(ringfort.Fenced, first.done)

        def handle(_):
            stop.set()
            raise ringfort.Unavailable("no node")

        with self.assertLogs("ringfort"):
            queue.work(handle, stop=stop)

        (last,) = queue.take(group="g", wait=30)
        self.assertEqual((last.id, last.try_), (id, 1))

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
        worker, ran = OneJob(self, start_within_ms=0), []
        self.assertEqual((worker.run(ran.append), ran), (["release"], []))

    def test_a_job_that_arrives_after_the_stop_is_still_done(self):
        worker, ran = OneJob(self), []
        worker.on_take = worker.stop.set
        self.assertEqual((worker.run(ran.append), len(ran)), (["done"], 1))

    def test_a_job_that_a_planned_stop_interrupts_is_released(self):
        for error, wanted in [
            (KeyboardInterrupt(), ["release"]),
            (SystemExit(), ["release"]),
            (SystemExit(143), ["release"]),
            (SystemExit(1), []),
        ]:
            worker = OneJob(self)
            self.assertRaises(type(error), worker.run, raising(error))
            self.assertEqual(worker.reports, wanted)

    def test_a_transient_refusal_costs_no_try_unless_the_job_would_wait_for_itself(self):
        for answer, queue, group, wanted in [
            (problem(503, "no_quorum"), "q", "own", "release"),
            (problem(504, "outcome_unknown"), "q", "own", "release"),
            (problem(507, "disk_full"), "q", "own", "release"),
            (problem(429, "too_many_requests"), "q", "own", "release"),
            ((502, {}, b"Bad Gateway"), "q", "own", "release"),
            (PAGE, "q", "own", "release"),
            (problem(500, "internal"), "q", "own", "fail"),
            (problem(404, "no_such_bucket"), "q", "own", "fail"),
            (problem(429, "group_full"), "q", "own", "fail"),
            (problem(429, "group_full"), "q", "other", "release"),
            (problem(429, "group_full"), "other", "own", "release"),
        ]:
            worker = OneJob(self, {queue: answer}, group="own")
            with self.assertRaises(ringfort.Error) as raised:
                worker.db.queue(queue).put(1, group=group)

            wrapper = RuntimeError("not booked")
            wrapper.__cause__ = raised.exception

            for error in (raised.exception, wrapper):
                with self.subTest(answer=answer, queue=queue, group=group), self.assertLogs("ringfort"):
                    self.assertEqual(worker.run(raising(error)), [wanted])

    def test_a_release_with_a_stale_receipt_is_not_sent_again(self):
        worker = OneJob(self, {"release": problem(409, "stale_receipt")})
        with self.assertLogs("ringfort"):
            self.assertEqual(worker.run(raising(ringfort.Unavailable())), ["release"])


class NextJobTest(Case):
    def test_a_report_brings_the_next_job_and_a_take_follows_if_it_does_not(self):
        worker = Script(self, TAKEN, taken(receipt="s", value=0), NOTED, TAKEN, NOTED)
        with self.assertLogs("ringfort"):
            asked = worker.run(lambda job: 1 / job.value, group=7, lease=90)

        self.assertEqual(asked, ["take", "done+next", "fail+next", "take", "done+next"])
        self.assertEqual(
            worker.bodies[2],
            {
                "receipt": "s",
                "error": "ZeroDivisionError: division by zero",
                "next": {"group": "7", "lease": "90000ms"},
            },
        )

    def test_only_the_first_attempt_of_a_report_asks_for_a_job(self):
        cut = 200, {"Content-Length": "999"}, TAKEN[2]
        unreadable = [(200, {}, body) for body in (PAGE[2], b"{}", b'{"jobs":[]}', b'{"jobs":[{}]}')]
        refusals = problem(403, "forbidden"), problem(503, "no_quorum"), problem(504, "outcome_unknown")

        for answer in cut, *unreadable, *refusals:
            # With time left the transport repeats the report, and without it the worker does.
            for timeout in 30, 1e-6:
                with self.subTest(answer=answer, timeout=timeout), mock.patch("ringfort.jobs.log"):
                    worker = Script(self, TAKEN, answer, NOTED, TAKEN, NOTED, timeout=timeout)
                    self.assertEqual(worker.run(), ["take", "done+next", "done", "take", "done+next"])

    def test_a_stale_receipt_is_not_sent_again(self):
        with self.assertLogs("ringfort"):
            self.assertEqual(Script(self, TAKEN, problem(409, "stale_receipt")).run(), ["take", "done+next"])

    def test_a_worker_that_ends_asks_for_no_job(self):
        self.assertEqual(Script(self, TAKEN).run(), ["take", "done"])

        worker = Script(self, TAKEN, NOTED)
        self.assertRaises(TypeError, worker.run, lambda _: (yield))
        self.assertEqual(worker.asked, ["take", "fail"])

    def test_a_next_job_that_arrives_after_the_stop_is_released(self):
        worker, ran = Script(self, TAKEN, taken(receipt="s")), []
        self.assertEqual(worker.run(ran.append), ["take", "done+next", "release"])
        self.assertEqual((len(ran), worker.bodies[-1]), (1, {"receipt": "s"}))

    def test_a_next_job_whose_answer_is_late_is_released(self):
        def late():
            time.sleep(0.1)
            return taken(start_within_ms=50)

        self.assertEqual(Script(self, TAKEN, late, NOTED).run(), ["take", "done+next", "release"])

    def test_a_next_job_is_extended_by_the_lease_of_the_worker(self):
        worker = Script(self, TAKEN, NOTED, taken(id="2", receipt="s"), NOTED)
        worker.run(lambda job: job.extend(600) if job.id == "1" else until(worker.stop.is_set), lease=3)
        self.assertEqual((worker.asked[3], worker.bodies[3]), ("extend", {"receipt": "s", "lease": "3000ms"}))

    def test_a_lease_with_little_time_left_is_extended_early(self):
        worker = Script(self, taken(start_within_ms=3000), NOTED)
        self.assertEqual(worker.run(lambda _: until(worker.stop.is_set), lease=3600), ["take", "extend", "done"])
