"""A seeded random test on real machines: it mixes what operators do, and a model says what each key may hold.

Exit status: 0 without a violation, 1 with one, 2 if the test itself failed or was stopped.

A feature is one module, named in FEATURES. It declares its steps with `world.step`, and may add to `TRAITS` and
the lists of checks there. Any change to the steps gives each seed another run.

These steps run one at a time. For steps and faults that overlap under load, see `--overlap --help`.
For the upgrade and the ageing of a large site, see `--lifetime --help`.
For damaged files and their repair, see `--damage --help`.
"""
import argparse
import collections
import importlib
import itertools
import os
import random
import shlex
import shutil
import signal
import sys
import tempfile
import time
import traceback

import damage.run
import lifetime.run
import overlap.run
from nodes import Violation
from world import AFTER_STEP, AT_END, STEPS, TRAITS, World

FEATURES = ["buckets", "values", "maps", "registers", "files", "documents", "sinks", "sites", "apps", "queues",
            "deadlines", "app_jobs", "hives", "calls", "sign_on", "backups", "authority", "authorization",
            "syslog_server", "kills", "outcomes", "copies", "lists", "cluster_names", "pages", "hub",
            "default_backups", "standby"]
# This seed has every kind of step early, and restarts and restores an app. After a change to the steps, choose
# one that does so again.
SHORT_RUN = ["--seed", "425", "--steps", "115", "--every-step"]
STOPS = signal.SIGTERM, signal.SIGINT, signal.SIGHUP


def stop(*_):
    for number in STOPS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def choose(world):
    ready = {name: targets for name, step in STEPS.items()
             if (step.bears_outage or world.is_whole()) and (targets := step.targets(world))}
    # A step that has not run yet counts more and more, so that a short run has them all.
    weights = [STEPS[name].weight * (1 if name in world.drawn else 1 + world.number / 8) for name in ready]
    name, = world.random.choices(list(ready), weights)
    return name, world.random.choice(ready[name])


def run(options, seed, end, counts):
    """One seed on fresh clusters. Returns the exit status."""
    directory, number, begin = tempfile.mkdtemp(prefix="ringfort-random-"), 0, time.monotonic()
    world = World(os.path.abspath(options.binary), directory, options.without)
    print(f"seed {seed}", flush=True)
    try:
        world.start()
        while number < options.steps and time.monotonic() < end:
            number += 1
            # Each step has its own generator, so that one that draws more does not shift the others.
            world.number, world.random = number, random.Random(f"{seed}/{number}")
            name, target = choose(world)
            world.drawn.add(name)
            # A step that is left out is drawn all the same, so that the others stay as they were.
            if world.has(name):
                print(f"{number:4} {name} {target}  [{time.monotonic() - begin:.1f} s]", flush=True)
                world.counts[name] += 1
                STEPS[name].run(world, target)
            for move in AFTER_STEP:
                world.random = random.Random(f"{seed}/{number}/{move.__name__}")
                move(world)
        print(f" end all checks  [{time.monotonic() - begin:.1f} s]", flush=True)
        world.random = random.Random(seed)
        world.revive()
        for check in AT_END:
            check(world)
        status = 0
    except Violation as violation:
        status = 1
        print(f"VIOLATION in seed {seed}, step {number}: {violation}")
    except (Exception, KeyboardInterrupt):
        status = 2
        print(f"The test ended in seed {seed}, step {number}:\n{traceback.format_exc(limit=-3)}")
    finally:
        try:
            world.end()
        finally:
            world.end()  # in case a signal has cut the first call short
    counts.update(world.counts)
    if status:
        replay = ["python3", sys.argv[0], "--binary", options.binary, "--seed", str(seed), "--steps", str(number)]
        print("Replay:", shlex.join(replay + [f"--without={name}" for name in options.without]))
        print("Logs:", directory)
    else:
        shutil.rmtree(directory)
    return status


def main():
    for number in STOPS:
        signal.signal(number, stop)

    if "--overlap" in sys.argv:
        return overlap.run.main()
    if "--lifetime" in sys.argv:
        return lifetime.run.main()
    if "--damage" in sys.argv:
        return damage.run.main()

    for feature in FEATURES:
        importlib.import_module(feature)
    names = "\n".join(["steps: " + " ".join(STEPS), *(f"{name}: {what}" for name, what in TRAITS.items())])
    parser = argparse.ArgumentParser(description=__doc__, epilog=names, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--steps", type=int, default=600, help="of each seed; default 600")
    parser.add_argument("--minutes", type=float, help="run one seed after the other for this long")
    parser.add_argument("--without", action="append", default=[], choices=[*STEPS, *TRAITS], metavar="NAME",
                        help="leave out one of the names below; may be repeated")
    parser.add_argument("--every-step", action="store_true", help="end with 2 unless each kind of step has run")
    parser.add_argument("--short", action="store_true", help="the run of the check: " + " ".join(SHORT_RUN))
    options = parser.parse_args(sys.argv[1:] + (SHORT_RUN if "--short" in sys.argv else []))
    counts = collections.Counter()
    end = time.monotonic() + 60 * (options.minutes or float("inf"))
    for seed in itertools.count(options.seed):
        status = run(options, seed, end, counts)
        if status or not options.minutes or time.monotonic() > end:
            break
    print("Counts:", ", ".join(f"{name} {counts[name]}" for name in [*STEPS, *sorted(counts.keys() - STEPS.keys())]))
    missing = [name for name in STEPS if not counts[name] and name not in options.without]
    if options.every_step and missing and not status:
        print(f"This run lacks {', '.join(missing)}; choose another seed or more steps")
        return 2
    return status


if __name__ == "__main__":
    sys.exit(main())
