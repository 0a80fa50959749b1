"""Samples what one node uses, and judges whether that levels off."""
import contextlib
import os
import statistics
from pathlib import Path

from overlap.threads import ensure

SAMPLE_SECONDS = 10
# How much the last quarter of the run may exceed the second: a factor, and an amount for small sites.
GROWTH_MAX = {"anonymous MiB": (1.1, 16), "open files": (1.1, 10), "disk MiB": (1.0, 128)}


class Usage:
    def __init__(self, node):
        self.node = node
        self.samples = []

    def sample(self, threads, is_over):
        while not is_over():
            self.samples.append(self.measure())
            threads.sleep(SAMPLE_SECONDS)

    def measure(self):
        sample = dict.fromkeys(GROWTH_MAX, 0)
        for pid in descendants(self.node.process.pid):
            # An engine of the app may just have ended.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, KeyError):
                status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
                sample["anonymous MiB"] += int(status["RssAnon"].split()[0]) / 1024
                sample["open files"] += len(os.listdir(f"/proc/{pid}/fd"))

        for path in Path(self.node.data).rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                sample["disk MiB"] += path.lstat().st_blocks / 2048
        return sample

    def quarters(self, name):
        size = len(self.samples) // 4
        return [statistics.median(sample[name] for sample in self.samples[at * size:][:size]) for at in range(4)]

    def describe(self):
        return "; ".join(f"{name} {', '.join(f'{it:.0f}' for it in self.quarters(name))}" for name in GROWTH_MAX)

    def check(self):
        for name, (factor, amount) in GROWTH_MAX.items():
            _, second, _, last = self.quarters(name)
            ensure("growth", last <= factor * second + amount, f"{name} grows from {second:.0f} to {last:.0f}")


def descendants(pid):
    yield pid
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for child in task.read_text().split():
                yield from descendants(child)
