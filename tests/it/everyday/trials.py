"""Causes each problem at a site of its own, and judges the report. All other features go on working meanwhile, so
that the report has innocents to blame."""
import concurrent.futures
import re
import time

import programs
from installation import install
from nodes import Violation
from problems import PROBLEMS
from report import Report
from utility import INTERRUPTED, Utility, in_words, wait


def run(options):
    def failures(name):
        try:
            return [f"{name}: {failure}" for failure in trial(options, name)]
        except Violation as violation:
            return [f"{name}: {violation}"]

    with concurrent.futures.ThreadPoolExecutor(options.at_once) as pool:
        try:
            return sum(pool.map(failures, dict.fromkeys(options.names or PROBLEMS)), [])
        finally:
            INTERRUPTED.set()


def trial(options, name):
    problem = PROBLEMS[name]
    with Utility(options, name) as utility:
        install(utility)
        programs.start(utility, devices=12)
        wait(options.before)
        before = utility.take_counts()
        problem.cause(utility)
        since = time.strftime("%H:%M:%S", time.gmtime())
        wait(options.after)
        after, report = utility.take_counts(), Report(utility)
        if utility.admin.get("/v1/outcomes")["changes"] and b"lasting change" not in utility.admin.ask("GET", "/").body:
            yield "the overview does not lead to the lasting change"
    (utility.directory / "clients.txt").write_text(f"before: {in_words(before)}\nafter: {in_words(after)}\n")
    print(f"== {name}, since {since} UTC: {problem.cause.__doc__}\n{report.text}\n")
    if problem.symptom and after[problem.symptom] <= before[problem.symptom]:
        yield f"the problem did not take place: no rise of `{problem.symptom}`"
    yield from (*utility.broken, *report.leaks, *judge(problem, report.text))


def judge(problem, text):
    for phrase in problem.says:
        if not re.search(phrase, text, re.MULTILINE):
            yield f"the first section lacks /{phrase}/"
    for phrase in problem.never:
        if found := re.search(phrase, text, re.MULTILINE):
            yield f"the first section wrongly says: {found[0]}"
    # Alarms are not judged, because a busy host raises true ones.
    for headline in re.findall(r"^# (.*(?: (?:now|rose from|fell from|stopped\.|are slow:) |\d of \d+ \().*)", text, re.MULTILINE):
        if not re.search(problem.about, headline):
            yield f"a finding has nothing to do with the problem: {headline}"
    causes = re.findall(r".*(?: a change of the same |It began with ).*", text)
    if problem.blames and not causes:
        yield f"the first section does not give /{problem.blames}/ as the cause"
    for cause in causes:
        if not (problem.blames and re.search(problem.blames, cause)):
            yield f"an innocent change is blamed: {cause}"
