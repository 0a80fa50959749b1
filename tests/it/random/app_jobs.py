"""The app's queues and its task. They work at least once, so an object notes only the first time of each piece."""
from apps import PARTS, ctx, some_app, versions, with_app
from nodes import BadAnswer, eventually, parse, require
from world import AFTER_RESTORE, AFTER_STEP, AT_END, TRAITS

TRAITS["app-jobs"] = "the app's queues and its task"
PARTS["app-jobs"] = """objects.Diary.bucket = "diaries"
queues.tended = { to = "app:tend", dead = "app:bury" }
queues.untended = { dead = "app:bury" }
tasks.survey = { cron = "@yearly", call = "app:survey", tries = 10 }
""", """export const Diary = {
  initial: { lines: [] },
  plan(me, jobs) {
    for (const job of jobs) me.enqueue(...job);
  },
  note(me, line) {
    if (!me.state.lines.includes(line)) me.state.lines.push(line);
  },
};

export async function tend(job, ctx) {
  if (job.try <= job.value.failures) throw new Error("as asked");
  await ctx.call("Diary", job.group, "note", `${job.value.name} done`);
}

export async function bury(job, ctx) {
  // A kill can make the last try of any job an abandoned one.
  const cause = job.cause.replace("abandoned", "failed");
  await ctx.call("Diary", job.group, "note", `${job.value.name} ${cause} after ${job.try}`);
}

export async function survey(run, ctx) {
  await ctx.call("Diary", `run-${run.fence}`, "note", `${run.name} ${run.try}`);
  return "%(version)s";
}
"""
# The queue, how often the job throws, its options, and its end.
FATES = [("tended", 0, {"tries": 1000}, "done"), ("tended", 1, {"tries": 1000}, "done"),
         ("tended", 2, {"tries": 2}, "failed after 2"), ("untended", 0, {"ttl": "1s"}, "expired after 0")]


def lines_of(node, name):
    status, body, _ = node.ask("GET", f"/v1/kv/diaries/{name}", expect=(200, 404))
    state = status == 200 and parse(body)["state"]  # null until the first change, although `plan` has left its key
    return state["lines"] if state else []


def enqueue(world, site, fates):
    """Nothing waits for the jobs, so that they meet the next steps."""
    group, giver = f"{site}-{world.number}", world.random.choice(["me", "ctx"])
    jobs = [(queue, {"name": name, "failures": failures}, {"group": group, **options})
            for name, (queue, failures, options, _) in enumerate(fates)]
    site.notes["diaries"][group] = [f"{name} {fate[-1]}" for name, fate in enumerate(fates)]
    world.say(f"{giver}.enqueue for {group}: {site.notes['diaries'][group]}")
    if giver == "me":
        ctx(world.via(site), "call", "Diary", group, "plan", jobs, {"once": "plan"})
    else:
        for queue, value, options in jobs:
            first, again = (ctx(world.via(site), "enqueue", queue, value, options | {"once": str(value["name"])})
                            for _ in range(2))
            require(first["result"] == again["result"], f"a repeated ctx.enqueue gives {again}, not {first}")
    world.counts[f"(jobs: {giver}.enqueue)"] += len(jobs)


def check_diaries(site):
    """Jobs are done in their order; the dead come in any. Forgets the groups that have ended, and returns the rest."""
    for group, wanted in list(site.notes["diaries"].items()):
        lines = lines_of(site.up()[0], group)
        done, order = ([line for line in some if line.endswith("done")] for some in (lines, wanted))
        require(set(lines) <= set(wanted) and done == order[:len(done)],
                f"the jobs of {group} end as {lines}, not {wanted}", BadAnswer)
        if len(lines) == len(wanted):
            del site.notes["diaries"][group]
    return site.notes["diaries"]


def await_diaries(site):
    eventually(lambda: require(not check_diaries(site), f"not all of these jobs end: {site.notes['diaries']}"))


def run_task(world, site, earlier):
    """`earlier` is the site whose fences this run must exceed."""
    node, version, fence = world.via(site), versions(site)[0], earlier.notes["task"].get("fence", 0)
    world.say(f"{node.name}: run the app's task")
    node.ask("POST", "/v1/tasks/survey/run", expect=(200, 202, 204), retry=(409, 503, 504))

    def new_row():
        rows = node.get("/v1/tasks/survey/runs?limit=1")["runs"]
        is_new = any((row["outcome"], row["note"]) == ("ok", version) and row["fence"] > fence for row in rows)
        require(is_new, f"the ledger ends with {rows}, not with a run of {version} above the fence {fence}")
        return rows[0]
    row = eventually(new_row)
    lines = lines_of(node, f"run-{row['fence']}")
    require(lines == [f"survey {row['try']}"], f"the task has noted {lines}, but its ledger has {row}")
    site.notes["task"]["fence"] = row["fence"]
    world.counts["(runs of the app's task)"] += 1


@AFTER_STEP.append
def give_the_app_work(world):
    if site := some_app(world, "app-jobs", 0.08):
        check_diaries(site)
        enqueue(world, site, world.random.sample(FATES, len(FATES)))
    if site := some_app(world, "app-jobs", 0.04):
        run_task(world, site, site)


@AFTER_RESTORE.append
def work_goes_on(world, restored, site, saved):
    """The restored app runs a new job and its task. `--overlap` checks the jobs that were under way in a backup."""
    if world.has("app-jobs") and versions(restored):
        enqueue(world, restored, FATES[:1])
        run_task(world, restored, site)
        await_diaries(restored)


@AT_END.append
def the_app_has_ended_every_job(world):
    def is_empty(node, queue):
        told = node.get(f"/v1/queue/{queue}")
        require(not any(told[state] for state in ("ready", "running", "delayed", "dead")), f"{node.name} has {told}")

    for site in with_app(world) if world.has("app-jobs") else []:
        await_diaries(site)
        for queue in "tended", "untended":
            eventually(lambda: is_empty(site.nodes[0], queue))
