"""A site at which nothing is wrong must have no finding, neither while it runs nor in its report."""
import itertools
import json
import time

import programs
from installation import install, link_second_site
from nodes import HOST, parse
from report import Report
from utility import Utility, in_words, wait


def run(options):
    with Utility(options, "healthy") as utility:
        install(utility)
        link_second_site(utility)
        programs.start(utility, devices=24, come_and_go=True)
        token = utility.directory / "admin.token"
        token.touch(0o600)
        token.write_text(utility.admin.token + "\n")
        print(f"The site is at http://{HOST}:{utility.admin.port}, and its token is in {token}")
        end, nodes, looks = time.monotonic() + 60 * options.minutes, itertools.cycle(utility.cluster.nodes), []
        while time.monotonic() < end:
            wait(20)
            looks.append(is_calm(utility, next(nodes)))
        report = Report(utility)
    print(f"The clients got {in_words(utility.take_counts())}\n{report.text}")
    failures = [*utility.broken, *report.leaks]
    if not all(looks):
        failures.append(f"{looks.count(False)} of {len(looks)} looks at /v1/outcomes failed or found a change")
    if report.has_finding():
        failures.append("the report's first section has a finding")
    return failures


def is_calm(utility, node):
    answer = node.send("GET", "/v1/outcomes")
    changes = parse(answer.body)["changes"] if answer.status == 200 else [f"the answer is {answer.status}"]
    on = sum(meter.is_on for meter in utility.meters)
    print(time.strftime("%H:%M:%S", time.gmtime()), f"{node.name}: {on} meters are on, {len(changes)} changes")
    for change in changes:
        print("   ", json.dumps(change))
    return not changes
