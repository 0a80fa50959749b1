"""Signed versions of an app are deployed, rolled back and removed. Its bucket shares the steps of all buckets."""
import copy
import os
from pathlib import Path
from urllib.parse import quote

import objects
from buckets import APP_BUCKET as BUCKET
from model import Bucket
from nodes import eventually, parse, require
from values import BINARY, put_value
from world import AFTER_RESTART, AFTER_RESTORE, AT_END, BEFORE_RESTORE, KEYS, brief, require_among, step

VERSIONS_MAX = 5
TEXT_KEYS = [key for key in KEYS if b"\xff" not in key]
PARTS = {"objects": (objects.MANIFEST, objects.CODE)}  # what each trait adds to the app
FILES = {}  # further files of the app, by their paths
AFTER_SWITCH = []  # checks that take the world and the site, after a deployment or a rollback
CODE = """const routes = {};
export default {
  async fetch(request, ctx) {
    const route = routes[new URL(request.url).pathname];
    if (route) return route(ctx);
    if (request.method === "POST") {
      const { verb, terms } = await request.json();
      const result = await ctx[verb](...terms);
      return Response.json({ device: ctx.device, result: result instanceof Response ? await result.json() : result });
    }
    const key = new URL(request.url).searchParams.get("key");
    if (!key) return new Response("%(version)s");
    if (request.method === "PUT") await ctx.put("%(bucket)s", key, await request.bytes());
    return new Response((await ctx.get("%(bucket)s", key))?.value);
  },
};
"""


def versions(site):
    """The one in force, then those that rollbacks reach."""
    return site.notes["app"].setdefault("versions", [])


def with_app(world):
    return [site for site in world.sites if versions(site)]


def some_app(world, trait, chance):
    """The site for a move between the steps, or None. An outage is seldom, so it triples the chance."""
    sites = [site for site in with_app(world) if world.is_whole() or site is world.office]
    is_due = world.has(trait) and sites and world.random.random() < chance * (1 if world.is_whole() else 3)
    return world.random.choice(sites) if is_due else None


def ctx(node, verb, *terms, headers=()):
    """Lets the handler call a function of its `ctx`, perhaps more than once."""
    return parse(node.ask("POST", "/app/", {"verb": verb, "terms": terms}, headers).body)


def format_of(site):
    """That of the class in hives.py. It never falls."""
    return 1 + len(site.notes["app"].setdefault("raised_by", []))


def trust_vendor(world, node):
    if not os.path.exists(f"{world.directory}/vendor.key"):
        node.command("app", "keygen", f"{world.directory}/vendor.key", f"{world.directory}/vendor.pub")
    node.command("config", "set", "update_keys", f"{world.directory}/vendor.pub")


def check(site):
    for node in site.up():
        kept = [one["version"] for one in node.get("/v1/app")["versions"]]
        require(kept == versions(site), f"{node.name} has the app's versions {kept}, not {versions(site)}")
        status, body, _ = node.ask("GET", "/app/", expect=(200, 404))
        runs = body.decode() if status == 200 else parse(body)["code"]
        require(runs == (kept[0] if kept else "no_app"), f"{node.name} runs {runs}, but has the versions {kept}")


def apply(world, site, node):
    version, source = f"1.{world.number}", Path(world.directory, "app")
    if not source.exists():
        source.mkdir()
        node.command("fleet", "keygen", "--private", f"{source}.key", "--public", f"{source}/factory.pem")
    manifest = f'name = "trees"\nversion = "{version}"\nbuckets.{BUCKET}.kind = "strong"\n'
    parts = [(manifest, CODE), *(part for trait, part in PARTS.items() if world.has(trait))]
    for name, texts in [*zip(["app.toml", "app.js"], zip(*parts)), *FILES.items()]:
        (source / name).parent.mkdir(exist_ok=True)
        (source / name).write_text("".join(texts) % {"version": version, "bucket": BUCKET, "format": format_of(site)})
    if not versions(site):
        trust_vendor(world, node)
    node.command("app", "pack", str(source), "--key", f"{world.directory}/vendor.key", "--output", f"{source}.tar.gz")
    node.command("app", "apply", f"{source}.tar.gz")
    versions(site)[:] = [version, *versions(site)][:VERSIONS_MAX]
    site.buckets.setdefault(BUCKET, Bucket(site, BUCKET, "strong"))
    check(site)
    for check_more in AFTER_SWITCH:
        check_more(world, site)


@step(2, lambda world: [site for site in [world.office, *world.sites] if world.is_whole() or BUCKET in site.buckets],
      bears_outage=True)
def deploy_app(world, site):
    """It creates the bucket if that is missing. A machine that is down fetches the package when it returns."""
    node, version = world.via(site), f"1.{world.number}"
    if site.notes["hives"] and (not versions(site) or world.random.random() < 0.4):
        world.say(f"format {format_of(site) + 1}")
        site.notes["app"]["raised_by"].append(version)
    apply(world, site, node)
    objects.use(world, site, version)


@step(1, lambda world: [site for site in world.sites if len(versions(site)) > 1], bears_outage=True)
def roll_back_app(world, site):
    node = world.via(site)
    if versions(site)[0] in site.notes["app"]["raised_by"]:
        node.ask("POST", "/v1/app/rollback", expect=(422,))
        world.counts["(rollbacks refused for the format)"] += 1
        if not world.is_whole() and BUCKET not in site.buckets:
            return
        apply(world, site, node)  # a later version can still go back to this one
    path = f"/v1/app/rollback?revision={node.get('/v1/app')['revision']}"
    refusal = 422 if versions(site)[2:] and versions(site)[1] in site.notes["app"]["raised_by"] else 409
    node.ask("POST", path, if_done=(refusal,))
    node.ask("POST", path, expect=(refusal,))  # a repeat does not go back another version
    del versions(site)[0]
    eventually(lambda: check(site))
    for check_more in AFTER_SWITCH:
        check_more(world, site)
    objects.use(world, site, versions(site)[0])


@step(0.4, with_app, bears_outage=True)
def remove_app(world, site):
    world.via(site).ask("DELETE", "/v1/app", if_done=(404,))
    versions(site).clear()
    site.notes["app"].pop("server", None)
    eventually(lambda: check(site))
    objects.check(site, has_app=False)


@step(4, lambda world: [bucket for bucket in world.buckets() if bucket.name == BUCKET and versions(bucket.site)],
      bears_outage=True)
def call_app(world, bucket):
    key = world.random.choice(TEXT_KEYS)
    path = f"/app/?key={quote(key, safe='')}"
    put_value(world, bucket, key, (BINARY, world.random.randbytes(world.random.choice([0, 12, 1 << 16]))), path=path)
    world.check_key(bucket, key)
    # A write in doubt may be a delete, or JSON that the app gets parsed.
    for node in [] if bucket.cells[key].doubts else bucket.site.up():
        require_among(((BINARY, node.ask("GET", path).body),), bucket.contents(key, 0),
                      f"{bucket} key {brief(key)} through the app at {node.name}")
    objects.use(world, bucket.site, versions(bucket.site)[0])


@AFTER_RESTART.append
def app_runs_again(world, site):
    world.counts["(restarts with an app)"] += bool(versions(site))
    eventually(lambda: check(site))
    objects.check(site, has_app=bool(versions(site)))


@BEFORE_RESTORE.append
def trust_comes_first(world, node, backup):
    if backup.notes["app"].get("versions"):
        world.counts["(restores with an app)"] += 1
        backup.restore(node, expect=65)
        left = parse(node.command("bucket", "list", "--json"))
        require(not left, f"a restore that refused its app has left {left}")
        trust_vendor(world, node)


@AFTER_RESTORE.append
def app_is_back(world, restored, site, saved):
    """Without its earlier versions."""
    versions(restored)[:] = saved["app"].get("versions", [])[:1]
    restored.notes["app"]["raised_by"] = list(saved["app"].get("raised_by", []))
    eventually(lambda: check(restored))
    restored.notes.update({part: copy.deepcopy(saved[part]) for part in ("trees", "timers")})
    objects.check(restored, has_app=bool(versions(restored)))
    if versions(restored) and world.has("objects"):
        # A backup may have a timer that waits, and its later put too. The consumer would race with that timer.
        eventually(lambda: objects.check_timers(restored, objects.RIPE))
        restored.nodes[0].command("sink", "resume", "harvest")
        objects.await_timers(restored)
    if versions(restored) and BUCKET in restored.buckets:
        call_app(world, restored.buckets[BUCKET])


@AT_END.append
def nothing_rolled_back_by_itself(world):
    for site in world.sites:
        check(site)


@AT_END.append
def every_timer_has_reached_the_consumer(world):
    for site in with_app(world):
        objects.check(site, has_app=True)
        objects.await_timers(site)
