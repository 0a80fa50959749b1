"""Takes and prints measurements."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor


@contextlib.contextmanager
def sampled(measure, period):
    """The results of `measure`, every `period` seconds."""
    samples, ended = [], threading.Event()

    def sample():
        while not ended.wait(period):
            samples.append(measure())

    with ThreadPoolExecutor() as pool:
        sampler = pool.submit(sample)
        try:
            yield samples
        finally:
            ended.set()
        sampler.result()


def report(title, figures):
    print(f"{title}: " + "; ".join(f"{name} {value:.2f}" for name, value in figures.items()), flush=True)
