"""Jobs are put, taken, reported and retried. Their moves come between the steps, so that known seeds replay.

Leases and delays outlast a run, so the model needs no clock; deadlines.py has those that end. Queues share no steps
of buckets, which write values.
"""
import copy
import dataclasses
import itertools
from urllib.parse import urlencode

from nodes import eventually, parse, require
from values import some_value
from world import AFTER_RESTART, AFTER_RESTORE, AFTER_STEP, AT_END, TRAITS, brief, loosely, value_in

TRAITS["queues"] = "jobs, and the removal and restore of their queues"
TRAITS["next-jobs"] = "reports that also take the next job"
TRAITS["retry-now"] = "the early end of a job's delay"
NAME = "chores"
PATH = f"/v1/queue/{NAME}"
GROUPS = ["plain", "../a b+grüß", "g" * 256]
# With these two no group is ever full, and no dead job is displaced.
JOBS_MAX, JOB_BYTES_MAX = 12, 12_000
ENTRIES = itertools.count()


class InDoubt(Exception):
    """A request that is not safe to repeat got 504."""


@dataclasses.dataclass(eq=False)
class Job:
    group: str | None
    value: tuple[str, bytes]
    once: str
    tries: int
    state: str  # ready, delayed, running or dead, regardless of the jobs ahead
    id: str = ""
    entered: int = dataclasses.field(default_factory=ENTRIES.__next__)  # a retry restores this order
    taken: int = 0
    error: str | None = None
    receipts: list[str] = dataclasses.field(default_factory=list)

    def check(self, row: dict) -> None:
        told = row["id"], row["group"], row["try"], row["tries"], loosely([value_in(row)])
        require(told == (self.id, self.group, self.taken, self.tries, loosely([self.value])),
                f"a job is {row!s:.600}, but the model is {self!s:.600}")


def jobs_of(site) -> list[Job]:
    """In the order in which they were put, were retried or died."""
    return site.notes["queues"][NAME]


def ahead_of(site, job: Job) -> list[Job]:
    earlier = jobs_of(site)[:jobs_of(site).index(job)]
    return [other for other in earlier if job.group and other.group == job.group and other.state != "dead"]


def shown_state(site, job: Job) -> str:
    is_held_up = job.state == "ready" and any(other.state == "delayed" for other in ahead_of(site, job))
    return "delayed" if is_held_up else job.state


def move_to_end(site, job: Job, state: str) -> None:
    job.state = state
    jobs_of(site).remove(job)
    jobs_of(site).append(job)


def query(**terms) -> str:
    return urlencode({name: term for name, term in terms.items() if term})


def ask_once(node, path: str, body: dict | None = None) -> dict:
    answer = node.ask("POST", f"{PATH}/{path}", body, expect=(200, 504), retry=(503,))
    if answer.status == 504:
        raise InDoubt
    return parse(answer.body)


def send(node, job: Job) -> dict:
    terms = query(group=job.group, tries=job.tries, delay="1d" * (job.state == "delayed"))
    headers = {"Content-Type": job.value[0], "Idempotency-Key": job.once}
    return parse(node.ask("POST", f"{PATH}?{terms}", job.value[1], headers).body)


def put(world, site) -> None:
    random, jobs = world.random, jobs_of(site)
    if len(jobs) < JOBS_MAX:
        kind, body = some_value(world)
        job = Job(random.choice([*GROUPS, None]), (kind, body[:JOB_BYTES_MAX]), str(random.getrandbits(64)),
                  random.randint(1, 3), random.choice(["ready"] * 15 + ["delayed"]))
        job.id = send(world.via(site), job)["id"]
        world.say(f"queue: put {job.id:.24} ({job.state}) {brief(job.value[1]):.60}")
        jobs.append(job)
        world.counts["(jobs: put)"] += 1
    earlier = random.choice(jobs)
    again = send(world.via(site), earlier)
    require(again == {"id": earlier.id, "duplicate": True}, f"a repeated put of {earlier.id} gives {again}")


def due_jobs(site, group: str | None) -> dict[str, Job]:
    return {job.id: job for job in jobs_of(site)
            if job.state == "ready" and group in (None, job.group) and not ahead_of(site, job)}


def note_taken(node, due: dict[str, Job], row: dict) -> None:
    require(row["id"] in due, f"{node.name} hands out {row['id']}, but only {list(due)} are due")
    job = due.pop(row["id"])
    job.state, job.taken = "running", job.taken + 1
    job.receipts.append(row["receipt"])
    job.check(row)


def take(world, site) -> None:
    take_all(world, site, world.via(site), world.random.choice([*GROUPS, None, None, None]))


def take_all(world, site, node, group: str | None) -> None:
    """Until none is left, because the choice among groups is chance."""
    due = due_jobs(site, group)
    world.say(f"queue: take {len(due)} of group {group!r:.20} through {node.name}")
    terms = query(group=group, lease="12h", limit=world.random.choice([1, 64]))
    while rows := ask_once(node, f"take?{terms}")["jobs"]:
        for row in rows:
            note_taken(node, due, row)
    require(not due, f"{node.name} hands out nothing, but {list(due)} are due")


def report(world, site) -> None:
    if not (running := [job for job in jobs_of(site) if job.state == "running"]):
        return take(world, site)
    job, verb = world.random.choice(running), world.random.choice(["done", "fail"])
    receipt, more = {"receipt": job.receipts[-1]}, {}
    if verb == "done":
        jobs_of(site).remove(job)
    else:
        job.state, job.error = "ready", f"grüß\n{world.number}"
        more = {"error": job.error, "delay": "0s", "retry": world.random.random() < 0.8}
        if job.taken == job.tries or not more["retry"]:
            move_to_end(site, job, "dead")

    asks_next = {}
    if world.has("next-jobs") and world.random.random() < 0.4:
        group = world.random.choice([job.group, world.random.choice(GROUPS), None])
        asks_next = {"next": {"lease": "12h"} | ({"group": group} if group else {})}

    world.say(f"queue: {verb} {job.id:.24} {more | asks_next or ''!s:.140}")
    for stale in job.receipts[-2:-1]:
        world.via(site).ask("POST", f"{PATH}/{verb}", {"receipt": stale} | asks_next, expect=(409,))
    world.via(site).ask("POST", f"{PATH}/extend", receipt, expect=(204,))

    if asks_next:
        report_and_take(world, site, verb, receipt | more | asks_next)
    else:
        world.via(site).ask("POST", f"{PATH}/{verb}", receipt | more, expect=(204,))

    # A repeat is plain. Its receipt is stale if the failed job has been taken again.
    is_stale = job.receipts[-1] != receipt["receipt"]
    world.via(site).ask("POST", f"{PATH}/{verb}", receipt | more, expect=(409 if is_stale else 204,))
    world.via(site).ask("POST", f"{PATH}/extend", receipt, expect=(409,))
    world.counts[f"(jobs: {verb})"] += 1


def report_and_take(world, site, verb: str, body: dict) -> None:
    """The model has applied the report already."""
    node, group = world.via(site), body["next"].get("group")
    answer = node.ask("POST", f"{PATH}/{verb}", body, expect=(200, 204, 504), retry=(503,))
    if answer.status == 504:
        raise InDoubt

    if answer.status == 200:
        rows = parse(answer.body)["jobs"]
        require(len(rows) == 1, f"{node.name} answers a report with {len(rows)} jobs")
        note_taken(node, due_jobs(site, group), rows[0])
        world.counts["(jobs: taken by a report)"] += 1

    # The node may lease any due job, or none. Taking the rest leads to one state, so that the seed replays.
    take_all(world, site, node, group)


def order(world, site) -> None:
    verb = world.random.choice(["dead/retry", "dead/retry", "dead/drop", "cancel"])
    if not (fitting := [job for job in jobs_of(site) if (job.state == "dead") != (verb == "cancel")]):
        return
    one = world.random.choice(fitting)
    choices = [({"id": one.id}, [one])] + [({"all": True}, fitting)] * (verb != "cancel")
    choices += [({"group": one.group}, [job for job in fitting if job.group == one.group])] * bool(one.group)
    selection, meant = world.random.choice(choices)
    world.say(f"queue: {verb} {selection!s:.40}")
    told = ask_once(world.via(site), verb, selection)
    require(told == {"jobs": len(meant), "left": 0}, f"{verb} of {len(meant)} jobs gives {told}")
    for job in sorted(meant, key=lambda job: job.entered):
        if verb == "dead/retry":
            job.taken, job.error, job.entered = 0, None, next(ENTRIES)
            move_to_end(site, job, "ready")
        else:
            jobs_of(site).remove(job)
    world.counts[f"(jobs: {verb})"] += len(meant)


def retry_now(world, site) -> None:
    """Ends a delay at every fourth step. It draws no random number, so that known seeds replay."""
    delayed = [job for job in jobs_of(site) if job.state == "delayed"]
    if not delayed or world.number % 4 or not world.has("retry-now"):
        return
    job = delayed[0]
    world.say(f"queue: retry {job.id:.24} now")
    told = ask_once(site.up()[0], "waiting/retry", {"id": job.id})
    require(told == {"jobs": 1, "left": 0}, f"the retry of a delayed job gives {told}")
    job.state = "ready"
    world.counts["(jobs: retried now)"] += 1


def make_moves(world, site) -> None:
    try:
        for move in world.random.choices([put, take, report, order], [4, 1, 4, 2], k=6):
            move(world, site)
        retry_now(world, site)
    except InDoubt:
        # It may take effect at any time, and nobody would have the receipt.
        world.counts["(queues given up after a 504)"] += 1
        return remove(world, site)
    check_lists(site, world.via(site))


def remove(world, site) -> None:
    world.say(f"queue: remove that of the {site}")
    world.via(site).ask("DELETE", f"/v1/buckets/{NAME}?confirm={NAME}", if_done=(404,))
    del site.notes["queues"][NAME]
    site.agree()
    world.via(site).ask("POST", f"{PATH}/take", expect=(404,))
    world.counts["(queues removed)"] += 1


def as_restored(saved: dict) -> dict:
    """A job that was running gets its try back."""
    queues = copy.deepcopy(saved)
    for job in queues[NAME]:
        if job.state == "running":
            job.state, job.taken = "ready", job.taken - 1
    return queues


def create(world, site) -> None:
    saved = world.notes["backups"].get(site.name)
    if saved and saved.notes["queues"] and world.random.random() < 0.7:
        world.say(f"queue: restore from {saved}")
        saved.restore(world.via(site), "--bucket", NAME, "--as", NAME)
        site.notes["queues"] = as_restored(saved.notes["queues"])
        world.counts["(queues restored alone)"] += 1
    else:
        world.via(site).ask("PUT", f"/v1/buckets/{NAME}", {"kind": "queue"})
        site.notes["queues"][NAME] = []
    site.agree()
    check(world, site)


def check_lists(site, node) -> None:
    for group in GROUPS:
        rows = node.get(f"{PATH}/jobs?{query(group=group)}")["jobs"]
        jobs = sorted((job for job in jobs_of(site) if job.group == group), key=lambda job: job.state == "dead")
        told = [(row["id"], row["state"], row.get("error")) for row in rows]
        known = [(job.id, shown_state(site, job), job.error) for job in jobs]
        require(told == known, f"{node.name} lists the jobs {told}, not {known}")
        for job, row in zip(jobs, rows):
            job.check(row)
    told = sorted(row["id"] for row in node.get(f"{PATH}/dead")["jobs"])
    known = sorted(job.id for job in jobs_of(site) if job.state == "dead")
    require(told == known, f"{node.name} lists the dead jobs {told}, not {known}")

    told, after = [], ""
    while after is not None:
        page = node.get(f"{PATH}/waiting?{query(limit=3, after=after)}")
        told, after = told + [(row["id"], row["state"]) for row in page["jobs"]], page.get("next")
    known = sorted((job.id, shown_state(site, job)) for job in jobs_of(site) if job.state != "dead")
    require(sorted(told) == known, f"{node.name} lists the waiting jobs {sorted(told)}, not {known}")


def check_counts(site, node) -> None:
    states, told = [shown_state(site, job) for job in jobs_of(site)], node.get(PATH)
    known = {state: states.count(state) for state in ("ready", "running", "delayed", "dead")}
    require(known.items() <= told.items(), f"{node.name} counts {told}, not {known}")


def check(world, site) -> None:
    for node in site.up() if site.notes["queues"] else []:
        check_lists(site, node)
        eventually(lambda: check_counts(site, node))


AFTER_RESTART.append(check)


@AFTER_STEP.append
def use_a_queue(world) -> None:
    """Always while a machine is down, because that is seldom."""
    if not world.has("queues") or world.is_whole() and world.random.random() < 0.75:
        return
    site = world.random.choice([world.office, *world.sites]) if world.is_whole() else world.office
    if site.notes["queues"] and world.random.random() < 0.1:
        remove(world, site)
    if not site.notes["queues"] and world.is_whole():
        create(world, site)
    if site.notes["queues"]:
        make_moves(world, site)


@AFTER_RESTORE.append
def jobs_are_back(world, restored, site, saved) -> None:
    """Also those that were done after the backup."""
    if saved["queues"]:
        restored.notes["queues"] = as_restored(saved["queues"])
        world.counts["(restores with a queue)"] += 1
        check(world, restored)
        make_moves(world, restored)


@AT_END.append
def every_job_is_there(world) -> None:
    for site in world.sites:
        check(world, site)
