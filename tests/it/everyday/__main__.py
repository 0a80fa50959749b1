"""Checks that a bundle's report names everyday problems, finds none at a healthy site, and gives nothing away."""
import argparse
import signal
import sys
import tempfile
from pathlib import Path

# The machines and clusters are those of the random run.
sys.path.append(str(Path(__file__).resolve().parent.parent / "random"))

import healthy
import trials
from problems import PROBLEMS


def arguments():
    parser = argparse.ArgumentParser(prog="python3 -B tests/it/everyday", description=__doc__)
    parser.add_argument("--binary", required=True, type=lambda path: str(Path(path).resolve()))
    parser.add_argument("--out", type=Path, help="a new directory for logs, bundles and first sections")
    parser.add_argument("--seed", type=int, default=1)
    runs = parser.add_subparsers(required=True)
    problems = runs.add_parser("problems", help="cause each problem on a cluster of its own")
    problems.add_argument("names", nargs="*", metavar="NAME", help=", ".join(PROBLEMS))
    problems.add_argument("--before", type=float, default=70, help="seconds of health before the problem")
    problems.add_argument("--after", type=float, default=150, help="seconds from the problem to the bundle")
    problems.add_argument("--at-once", type=int, default=5, help="clusters side by side")
    problems.set_defaults(run=trials.run)
    calm = runs.add_parser("healthy", help="use every feature, with devices that come and go")
    calm.add_argument("--minutes", type=float, default=30)
    calm.set_defaults(run=healthy.run, names=[])
    options = parser.parse_args()
    if unknown := set(options.names) - set(PROBLEMS):
        parser.error(f"no such problem: {', '.join(sorted(unknown))}")
    options.out = (options.out or Path(tempfile.mkdtemp(prefix="ringfort-everyday-"))).resolve()
    if taken := [name for name in (*PROBLEMS, "healthy") if (options.out / name).exists()]:
        parser.error(f"{options.out / taken[0]} is from an earlier run")
    return options


def main():
    options = arguments()
    sys.stdout.reconfigure(line_buffering=True)
    # The machines have process groups of their own, and would outlive a sudden end.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    failures = options.run(options)
    for failure in failures:
        print("FAILED", failure)
    print(f"{len(failures)} failures; the files are in {options.out}")
    return 1 if failures else 0


sys.exit(main())
