"""Conservation, availability and progress, of the live cluster or of a restored one."""
import collections

from nodes import require
from overlap.threads import Spans, ensure

OPENING_BALANCE = 1000  # as in app.js
WORKED_QUEUES = "credits", "ticks", "sales"


class Checks:
    """Looks at a cluster through one node. `office` is the server of that cluster."""

    def __init__(self, workload, node, office):
        self.workload, self.threads, self.node, self.office = workload, workload.threads, node, office

    def states(self, *kinds):
        """Reads the buckets, because a call would help a blocked object along."""
        states = {}
        for name in self.workload.names(*kinds):
            row = self.node.try_get(f"/v1/kv/{self.workload.objects[name].lower()}s/{name}")
            states[name] = {**row["state"], "balance": row["state"].get(f"balance{row['format']}")}
        return states

    def await_states(self, *kinds):
        return self.threads.until("availability", lambda: self.states(*kinds))

    def conserved(self, holds, why):
        ensure("conservation", holds, f"{self.node.name}: {why}")

    def invariants(self):
        """Checks what must hold at any moment, and returns the counts of the queues."""
        for event, ids in self.office.events().items():
            self.conserved(len(ids) == 1, f"the event {event} has the job ids {ids}")

        counts = {queue: self.node.try_get(f"/v1/queue/{queue}") for queue in (*WORKED_QUEUES, "commands")}
        for queue in counts:
            if counts[queue]["dead"]:
                dead = self.node.try_get(f"/v1/queue/{queue}/dead")["jobs"]
                causes = sorted({f"{job['cause']} after {job['try']} tries ({job.get('error')})" for job in dead})
                self.conserved(not dead, f"{len(dead)} dead jobs in `{queue}`: {'; '.join(causes[:3])}")
        return counts

    def objects_are_served(self):
        for name in self.workload.objects:
            self.threads.until("availability", lambda: self.workload.try_call(self.node, name, "touch"))

    def timers_fire(self, before):
        def check():
            idle = [name for name, state in self.states("Meter").items() if state["issued"] <= before[name]["issued"]]
            require(not idle, f"{self.node.name}: the timers of {idle} do not fire")

        self.threads.until("availability", check)

    def has_issued(self, least, most):
        for name, state in self.await_states("Account", "Till", "Door").items():
            self.conserved(least[name] <= state["issued"] <= most[name],
                           f"{name} has issued {state['issued']} jobs, but {least[name]} were acknowledged")

    def drains(self, earlier_events=()):
        """Needs devices and timers stopped. `earlier_events` have reached the server of the saved cluster."""
        advances, seen = Spans(), set()

        def observe():
            counts = self.invariants()
            states = self.states("Account", "Meter", "Till")

            # A slow host may take any time, as long as jobs keep ending.
            done = sum(state["done"] for state in states.values())
            if done not in seen:
                with advances.during():
                    seen.add(done)

            for queue in WORKED_QUEUES:
                is_empty = not any(counts[queue][state] for state in ("ready", "running", "delayed"))
                require(is_empty, f"{self.node.name}: `{queue}` does not drain: {counts[queue]}")
            return states

        def is_complete():
            states = observe()
            accounts = [states[name] for name in self.workload.names("Account")]
            self.require_total(accounts)
            self.require_receipts(accounts)
            self.require_events(states, {*earlier_events, *self.office.events()})
            self.require_waiting_jobs()

        self.threads.until("progress", observe, advances)

        # Empty queues prove no loss yet: counts lag, and an object may still hold jobs that it could not deliver.
        self.threads.until("conservation", is_complete, advances)

    def require_total(self, accounts):
        total, paid, credited = (sum(state[field] for state in accounts) for field in ("balance", "issued", "done"))
        wanted = OPENING_BALANCE * len(accounts)
        require(total == wanted and paid == credited,
                f"{self.node.name}: the total is {total} of {wanted}, with {credited} credits for {paid} payments")

    def require_receipts(self, accounts):
        """Also those of a version that was rolled back."""
        committed = collections.Counter()
        for state in accounts:
            committed.update(state["receipts"])

        for queue, count in committed.items():
            ready = self.node.try_get(f"/v1/queue/{queue}")["ready"]
            require(ready == count, f"{self.node.name}: `{queue}` has {ready} jobs, but {count} were committed")

    def require_events(self, states, events):
        for name in self.workload.names("Meter", "Till"):
            issued, done = states[name]["issued"], states[name]["done"]
            require(done == issued, f"{self.node.name}: {name} has issued {issued} jobs, and has reports up to {done}")

            missing = [number for number in range(1, issued + 1) if (name, number) not in events]
            require(not missing, f"{self.node.name}: the server never got the events {missing[:20]} of {name}")

    def require_waiting_jobs(self):
        for name, state in self.states("Door").items():
            self.conserved(not state["woken"], f"the timer of {name} has fired up to an hour early")

            jobs = self.node.try_get(f"/v1/queue/commands/jobs?group={name}")["jobs"]
            waiting = {job["value"]["number"] for job in jobs if job["state"] != "dead"}
            missing = set(range(self.workload.cancelled[name] + 1, state["issued"] + 1)) - waiting
            require(not missing, f"{self.node.name}: the waiting jobs {sorted(missing)} of {name} are gone")


def nothing_panicked(nodes):
    """The supervisor starts a worker again so quickly that no request need have noticed."""
    for node in nodes:
        with open(node.log, errors="replace") as lines:
            for line in lines:
                ensure("crash", "panicked" not in line, f"{node.log}: {line}")
