"""What programs do with a site: they write, take the jobs, and wait for the timers."""
from damage.buckets import Queue, Reminders
from nodes import require

# The timers are due after the scrub's day, and before the days that pass at the end of a round.
TIMERS_DUE_DAYS = 4


class Workload:
    def __init__(self, site, model, rng):
        self.site, self.host, self.model, self.rng = site, site.host, model, rng

    def any_machine(self):
        machines = self.site.running()
        return machines[int(self.rng.random() * len(machines))]

    def create(self, bucket):
        bucket.create(self.any_machine())
        self.model.buckets[bucket.name] = bucket

    def write(self, buckets=None, share=0.5):
        """New keys, overwrites and deletes in a share of each bucket's keys, with the buckets interleaved."""
        keys = [(bucket, bucket.key(number)) for bucket in buckets or self.model.buckets.values()
                for number in self.rng.sample(range(bucket.key_count), max(2, int(bucket.key_count * share)))]
        self.rng.shuffle(keys)

        for bucket, key in keys:
            is_delete = self.rng.random() < 0.3
            self.change(self.any_machine(), bucket, key, is_delete)

    def change(self, node, bucket, key, is_delete):
        previous, began = self.model.value(bucket, key), self.host.now()
        if is_delete and previous is not None:
            value = bucket.delete(node, key, previous)
        else:
            value = bucket.write(node, key, f"{key}#{self.model.next_serial()}", previous, self.rng)
        self.model.acknowledge(bucket, key, value, began)

    def of_class(self, wanted):
        return [bucket for bucket in self.model.buckets.values() if isinstance(bucket, wanted)]

    def take_jobs(self):
        """Names no group, so the queue must find its jobs by its index."""
        def work(queue):
            node = self.any_machine()
            while jobs := queue.take(node, "&limit=64"):
                for job in jobs:
                    left = queue.finish(node, job, self.model.value(queue, job["group"]))
                    self.model.acknowledge(queue, job["group"], left)

            waiting = [stamp for jobs in self.model.values(queue).values() for stamp in jobs]
            require(not waiting, f"{len(waiting)} jobs of `{queue.name}` are not handed out: {waiting[:3]}")

        for queue in self.of_class(Queue):
            self.host.wait_for("stranded", lambda: work(queue))

    def await_timers(self):
        """The checks that follow find a timer that has fired twice."""
        def require_fired(bucket):
            node = self.any_machine()
            waiting = [key for key, (stamp, _) in self.model.values(bucket).items() if bucket.read(node, key) == (stamp, 0)]
            require(not waiting, f"{len(waiting)} timers do not fire: {waiting[:3]}")

        for bucket in self.of_class(Reminders):
            self.host.wait_for("stranded", lambda: require_fired(bucket))
            for key, (stamp, _) in self.model.values(bucket).items():
                self.model.acknowledge(bucket, key, (stamp, 1))
