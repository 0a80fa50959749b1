"""Takeovers and outages under the paying accounts, between two clusters that are 100 ms apart."""

import contextlib
import itertools
import json
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from accounts import ACCOUNTS, TIMEOUT_S, Devices, job_ids
from load import JOBS_RATE, RATE, Load, create_buckets, fill, put_reading, run_job
from pair import (
    lag_figures,
    lag_samples,
    paired,
    seconds_of,
    update,
    view,
    wait_until_followed,
)
from samples import report

from cluster import Client, wait_for

UNSENT_KEYS, NEW_KEYS, SENT_KEYS = 1000, 100_000, 100_000


def switch_often(sites, devices, count):
    gaps = []
    with devices.running():
        for _ in range(count):
            time.sleep(random.uniform(0, 5))
            first_probe = len(devices.probes) - 1
            sites[1].nodes[0].command("standby", "switch")
            sites.reverse()
            wait_until_followed(sites[1])
            times = [at for _, at in devices.probes[max(first_probe, 0) :]]
            gaps.append(max(later - earlier for earlier, later in itertools.pairwise(times)))

    devices.check_probes(0, time.time())
    assert sum(state["issued"] for state in devices.states("accounts", ACCOUNTS)) == devices.payment_count
    assert all(len(ids) == 1 for ids in job_ids.values()), job_ids
    print(f"{count} switches: {devices.payment_count} payments and {len(job_ids)} timers, each once;", end=" ")
    print(f"longest gap between writes: median {sorted(gaps)[count // 2]:.1f} s, most {max(gaps):.1f} s", flush=True)


def lose_often(sites, devices, count):
    lags, delays = [], []
    with devices.running():
        for _ in range(count):
            began = time.time()
            time.sleep(random.uniform(5, 15))
            lost, standby = sites
            killed = time.time()
            kill(lost)

            promoted = time.time()
            moment = seconds_of(json.loads(standby.nodes[0].command("standby", "promote", "--json"))["taken_over_at"])
            devices.call("Account", ACCOUNTS[0], "touch")
            delays.append(time.time() - promoted)
            lags.append(killed - moment)
            devices.check_probes(began, moment)

            sites.reverse()
            rejoin(lost)
            lost.nodes[0].command("standby", "unsent", "--drop")

    print(f"{count} losses: exact sums; lost at most {max(lags):.1f} s;", end=" ")
    print(f"the app served at most {max(delays):.1f} s after `promote`", flush=True)


def kill(site):
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: node.stop(is_killed=True), site.nodes))


def rejoin(site):
    def is_accepted():
        with contextlib.suppress(subprocess.CalledProcessError):
            return view(site).get("role") == "former" and site.nodes[0].command("standby", "rejoin")

    for node in site.nodes:
        node.start()
    wait_for("the rejoin", is_accepted, TIMEOUT_S)
    wait_until_followed(site)


def exported_readings(site):
    return Client(site.nodes[0]).retry("GET", "/v1/buckets/readings/export").splitlines()


def values_of(lines):
    return {row["key"]: row["value"] for row in map(json.loads, lines)}


def rejoin_with_unsent_keys(sites, line):
    """The former primary is killed, so it cannot tell its last sent writes from the unsent ones by itself."""
    former, primary = sites
    create_buckets(former)
    fill(former, SENT_KEYS)
    wait_until_followed(primary)

    line.cut()
    fill(former, UNSENT_KEYS)
    written = values_of(exported_readings(former))
    kill(former)
    primary.nodes[0].command("standby", "promote")
    unsent = written.keys() - values_of(exported_readings(primary)).keys()
    primary.state["round"] = former.state["round"]
    fill(primary, NEW_KEYS)
    expected = values_of(exported_readings(primary))

    line.connect()
    began, bytes_before = time.monotonic(), line.sent_bytes()
    rejoin(former)
    figures = {"seconds": time.monotonic() - began, "MB on the line": (line.sent_bytes() - bytes_before) / 1e6}

    lines = former.nodes[0].command("standby", "unsent").splitlines()
    exported = values_of(it for it in lines if json.loads(it)["in"] == "readings")
    assert len(unsent) == UNSENT_KEYS and exported == {key: written[key] for key in unsent}
    former.nodes[0].command("standby", "unsent", "--drop")

    former.nodes[0].command("standby", "switch")
    assert values_of(exported_readings(former)) == expected
    wait_until_followed(primary)
    report(f"a rejoin with {len(exported)} unsent keys and {NEW_KEYS} new ones; equal values", figures)


def update_both(sites, devices, test_binary):
    primary, standby = sites
    with devices.running(), lag_samples(standby) as lags:
        for site in standby, primary:
            update(site, test_binary)
            site.nodes[0].command("update", "finish")
    report("a rolling update of both sites", lag_figures(lags))
    assert max(lags) < TIMEOUT_S, "the standby could not take over"

    standby.nodes[0].command("standby", "switch")
    sites.reverse()
    assert devices.is_settled()


def takeovers(options):
    with paired(options) as (sites, line):
        devices = Devices(sites)
        switch_often(sites, devices, options.takeovers)
        lose_often(sites, devices, options.takeovers)
        rejoin_with_unsent_keys(sites, line)
        update_both(sites, devices, options.test_binary)


def alarms_of(site):
    return [alarm["code"] for alarm in site.nodes[0].get("/v1/status")["alarms"]]


def cut(options):
    with paired(options) as ((primary, standby), line):
        create_buckets(primary)
        devices = Devices([primary, standby])
        with devices.running():
            with Load(primary, put_reading, RATE) as puts, Load(primary, run_job, JOBS_RATE) as jobs:
                line.cut()
                time.sleep(options.outage_seconds)
                wait_for("the alarm", lambda: "standby_behind" in alarms_of(primary), TIMEOUT_S)

                line.connect()
                began, bytes_before = time.monotonic(), line.sent_bytes()
                with lag_samples(standby) as lags:
                    wait_for("the standby", lambda: lags and lags[-1] < 15)
            figures = {"caught up after s": time.monotonic() - began, "MB": (line.sent_bytes() - bytes_before) / 1e6}
            figures |= {"writes": len(puts.latencies), "refused": len(puts.failures + jobs.failures)}
            report(f"the line is cut for {options.outage_seconds} s", figures | {"most lag s": max(lags)})
            assert not puts.failures + jobs.failures, (puts.failures + jobs.failures)[:5]

            expected = values_of(exported_readings(primary))
            standby.nodes[0].command("standby", "switch")
        assert values_of(exported_readings(standby)) == expected
        devices.check_probes(0, time.time())
