"""Pairs two clusters across a line, and watches the standby's lag."""

import contextlib
import datetime
import json
import math
import os
import platform
import subprocess
import time

import accounts
from accounts import TIMEOUT_S
from line import Line
from samples import sampled

from cluster import Client, Cluster, wait_for

RELEASE = "9.0.0"


def prepare_line(directory):
    """Returns a line, and gives all nodes that start from now on the guards that a pair needs."""
    line = Line()
    for network in line.ends:
        accounts.start_office(network)

    subprocess.run(["zipsign", "gen-key", "--force", "release.key", "release.pub"], cwd=directory, check=True)
    addresses = [f"{network.address}:{port}" for network in line.ends for port in range(7481, 7485)]
    os.environ["RINGFORT_MAY_CALL"] = ",".join(addresses)
    os.environ["RINGFORT_UPDATE_KEYS"] = str(directory / "release.pub")
    os.environ["RINGFORT_APP_UNSIGNED"] = "true"
    return line


def link(primary, standby, seconds=TIMEOUT_S):
    def addresses(site):
        return [word for node in site.nodes for word in ("--address", node.site_url())]

    invite = primary.nodes[0].command("standby", "invite", *addresses(primary))
    standby.nodes[0].command(*invite.split()[1:], *addresses(standby))
    standby.state["token"] = primary.state["token"]
    wait_until_followed(standby, seconds)


@contextlib.contextmanager
def paired(options):
    """Two new clusters of three, of which the first runs the accounts. Gives the line too."""
    options.keep.mkdir(exist_ok=True)
    line = prepare_line(options.keep)
    sites = [
        Cluster(options.binary, options.keep / name, options.memory_mib, network=network)
        for name, network in zip(("north", "south"), line.ends, strict=True)
    ]
    with contextlib.ExitStack() as cleanups:
        for site in sites:
            cleanups.callback(site.stop)
            site.start()
        accounts.deploy(sites[0])
        link(*sites)
        yield sites, line


def view(site):
    """From the first node that responds."""
    for node in site.nodes:
        client = Client(node)
        with contextlib.closing(client.connection):
            if body := client.send("GET", "/v1/standby"):
                return json.loads(body)
    return {}


def seconds_of(timestamp):
    return datetime.datetime.fromisoformat(timestamp).timestamp()


def wait_until_followed(standby, seconds=TIMEOUT_S):
    began = time.time() + standby.ahead

    def has_followed():
        pair = view(standby)
        return pair.get("role") == "standby" and pair["followed_until"] and seconds_of(pair["followed_until"]) > began

    wait_for("the standby", has_followed, seconds)
    standby.wait_for_layout(len(standby.nodes))


def lag_samples(standby):
    """The lag in seconds, twice a second. It is infinite while the standby cannot take over."""

    def lag():
        behind_ms = view(standby).get("behind_ms")
        return math.inf if behind_ms is None else behind_ms / 1000

    return sampled(lag, 0.5)


def lag_figures(samples):
    lags = sorted(samples)
    return {"median lag s": lags[len(lags) // 2], "p99": lags[len(lags) * 99 // 100], "most": lags[-1]}


def update(site, test_binary):
    """A rolling update to the same code. Only a build for tests can take another version."""
    name = f"ringfort-{RELEASE}-{platform.machine()}-unknown-linux-gnu"
    program = site.dir / name / "ringfort"
    program.parent.mkdir(exist_ok=True)
    program.write_text(f'#!/bin/sh\nexport RINGFORT_TEST_RELEASE={RELEASE}\nexec {test_binary} "$@"\n')
    program.chmod(0o755)
    subprocess.run(["tar", "-czf", f"{name}.tar.gz", name], cwd=site.dir, check=True)
    subprocess.run(["zipsign", "sign", "tar", f"{name}.tar.gz", "../release.key"], cwd=site.dir, check=True)

    Client(site.nodes[0]).retry("POST", "/v1/update", (site.dir / f"{name}.tar.gz").read_bytes())
    wait_for_rollout(site, lambda release: release == RELEASE)


def roll_back(site):
    Client(site.nodes[0]).retry("POST", "/v1/update/rollback")
    wait_for_rollout(site, lambda release: release != RELEASE)


def wait_for_rollout(site, is_wanted):
    def is_complete(node):
        progress = json.loads(Client(node).send("GET", "/v1/update") or "{}")
        state = (progress.get("update") or {}).get("state")
        assert state != "stopped", progress
        return state in ("complete", "finished") and is_wanted(progress["release"])

    wait_for("the update", lambda: all(map(is_complete, site.nodes)))
