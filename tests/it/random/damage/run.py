"""Damages the files of real nodes, repairs them as the manual says, and then goes on using the site.

Each round has its own seed, which fixes its scenario, its writes and its damage. Files differ a little between two runs,
so a replay hits the same kind of file in the same way, but not always the same byte.

The kinds of violation:
  lost, stale, returned  a key lacks its last acknowledged value, and no message has named that loss
  implausible            a loss was named, but the damage did not touch that data
  misplaced              a bucket holds what nobody wrote to it
  unreadable             a key still fails after the repair
  stranded               a stored job is not handed out, or a stored timer does not fire
  index                  a query does not find what is stored
  fence                  a register has repeated a fence
  start                  a machine does not start after its repair, or no advice leads to a repair
  heal                   the site does not become whole, or one damaged member of three needs an admin
  availability           a request fails at an intact machine while another one heals
  answer, progress       a request or a command fails or hangs, and no damage explains it
  crash                  a node has panicked

Exit status: 0 without a violation, 1 with one, 2 if the test itself failed, was stopped, or left something out.
"""
import argparse
import collections
import functools
import multiprocessing
import os
import random
import shlex
import shutil
import signal
import sys
import tempfile
import time
import traceback

from damage import disk, lone, members, restores
from damage.round import STATES, Round
from damage.site import Host
from nodes import Violation
from overlap.checks import nothing_panicked
from overlap.threads import Breach

# A seed's remainder selects its scenario, so any 30 successive seeds have them all.
SCENARIOS = [
    *[lone.damaged_files] * 13,
    *[members.one_damaged] * 7,
    members.two_damaged,
    members.two_damaged,
    members.two_gone,
    members.two_snapshots,
    members.take_out,
    restores.all_machines_lost,
    restores.bucket_lost,
    (members.one_snapshot, members.damaged_while_one_is_down, members.journal_removed),
    (members.moved, members.full_disk),
    (lone.copied_directory, lone.crash_loop, lone.damaged_identity),
]
PROCEDURES = [
    "doctor", "interrupted-doctor", "self-healing", "serve-with-damage", "files-gone", "restore-identity",
    "recover-control", "remove-with-loss", "lost-machine-returns", "one-from-snapshot", "two-from-snapshots",
    "second-history", "replace-wiped", "remove-wiped", "replace-running", "leave", "members-find", "image", "full-disk",
    "rescue-console", "put-directory-back", "whole-restore", "encrypted-restore", "interrupted-restore", "held-restore",
    "damaged-backup", "promote", "restore-in-place", "restore-beside", "create-again", "loss",
]
COUNTED = {"Files": disk.KINDS, "Damage": disk.OPERATIONS, "Machines": STATES, "Procedures": PROCEDURES}
# From this many rounds on, a run must have all of the above.
COMPLETE_ROUNDS = 300
# Lone machines with a damaged journal, control log and table, and a member with a damaged table.
SHORT_SEEDS = [101, 5, 3, 16]

Outcome = collections.namedtuple("Outcome", "seed scenario seconds events counts kind failure directory")


def scenario_of(seed):
    """The scenario, and how many smaller seeds have it."""
    cycle, position = divmod(seed, len(SCENARIOS))
    scenario = SCENARIOS[position]
    if isinstance(scenario, tuple):
        return scenario[cycle % len(scenario)], cycle // len(scenario)
    return scenario, cycle * SCENARIOS.count(scenario) + SCENARIOS[:position].count(scenario)


def play(options, seed):
    scenario, turn = scenario_of(seed)
    host = Host(os.path.abspath(options.binary), tempfile.mkdtemp(prefix=f"ringfort-damage-{seed}-"), options.timeout)
    round = Round(host, seed, turn, options.verbose)
    kind = failure = None

    try:
        scenario(round)
        round.live_on()
        nothing_panicked(machine for machine in host.machines if os.path.exists(machine.log))
    except Violation as violation:
        kind, failure = violation.kind if isinstance(violation, Breach) else "answer", str(violation)
    except Exception:
        failure = traceback.format_exc(limit=-4)
    finally:
        try:
            host.end()
        finally:
            host.end()  # in case a signal has cut the first call short
            if not failure:
                shutil.rmtree(host.directory)

    name = scenario.__name__.replace("_", "-")
    return Outcome(seed, name, time.monotonic() - round.began, round.events, round.counts, kind, failure, host.directory)


def report(options, outcome):
    print(f"seed {outcome.seed}  {outcome.seconds:.1f} s  {outcome.scenario}: {', '.join(outcome.events)}")
    if outcome.failure:
        print(f"  VIOLATION ({outcome.kind}):" if outcome.kind else "  The test failed:", outcome.failure)
        replay = ["python3", "-B", sys.argv[0], "--damage", "--binary", options.binary, "--seed", str(outcome.seed)]
        print("  Replay:", shlex.join([*replay, "--rounds", "1", "--verbose"]))
        print("  Logs:", outcome.directory)
    sys.stdout.flush()


def summarise(outcomes):
    """Returns the exit status."""
    counts = sum((outcome.counts for outcome in outcomes), collections.Counter())
    for title, names in COUNTED.items():
        print(f"{title}:", ", ".join(f"{name} {counts[name]}" for name in names))

    failed = collections.defaultdict(list)
    for outcome in outcomes:
        if outcome.failure:
            failed[outcome.kind].append(outcome.seed)
    for kind, seeds in failed.items():
        print(f"{f'Violations ({kind})' if kind else 'The test failed'} in seeds", *sorted(seeds))
    if failed:
        return 2 if None in failed else 1

    missing = [name for names in COUNTED.values() for name in names if not counts[name]]
    if missing and len(outcomes) >= COMPLETE_ROUNDS:
        print("This run lacks", ", ".join(missing))
        return 2
    print(f"end all checks: {len(outcomes)} rounds without a violation")
    return 0


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--damage", action="store_true", required=True)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="of the first round")
    parser.add_argument("--rounds", type=int, default=len(SCENARIOS), help=f"default {len(SCENARIOS)}")
    parser.add_argument("--seeds", type=int, nargs="+", metavar="SEED", help="only the rounds with these seeds")
    parser.add_argument("--short", action="store_const", const=SHORT_SEEDS, dest="seeds", help="the rounds of the check")
    parser.add_argument("--jobs", type=int, default=1, help="rounds at once; default 1")
    parser.add_argument("--keep-going", action="store_true", help="go on after a violation")
    parser.add_argument("--timeout", type=int, default=120, help="seconds that any wait may last; default 120")
    parser.add_argument("--verbose", action="store_true", help="print each phase of a round")
    return parser.parse_args()


def prepare_worker():
    """The parent ends its workers with SIGTERM, upon which each kills its nodes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())


def main():
    options = parse_options()
    seeds = options.seeds or range(options.seed, options.seed + options.rounds)
    outcomes = []

    try:
        with multiprocessing.Pool(options.jobs, prepare_worker) as pool:
            for outcome in pool.imap_unordered(functools.partial(play, options), seeds):
                report(options, outcome)
                outcomes.append(outcome)
                if outcome.failure and not options.keep_going:
                    break
    except KeyboardInterrupt:
        print(f"Stopped after {len(outcomes)} rounds")
        return 2
    return summarise(outcomes)
