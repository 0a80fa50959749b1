"""Objects that devices call. They read a document, raise an alarm, migrate and are removed. apps.py sets the format."""
import collections
import re

from apps import PARTS, apply, ctx, format_of, some_app, versions, with_app
from nodes import eventually, parse, require
from world import AFTER_RESTART, AFTER_RESTORE, AFTER_STEP, AT_END, TRAITS

TRAITS["hives"] = "the app's devices and alarms, and objects that read documents, migrate and are removed"
PARTS["hives"] = """objects.Hive = { bucket = "hives", format = %(format)s }
fleets.keepers.keys = ["factory.pem"]
documents.tariff = {}
alarms.swarm = { text = "Bees swarm.", to_do = "Catch them." }
alarms.frost = { text = "It freezes.", to_do = "Cover the hives." }
""", """export const Hive = {
  initial: { visits: 0, formats: [] },
  migrate(state, from) {
    return { ...state, formats: [...state.formats, from] };
  },
  async visit(me, swarms) {
    me.state.visits++;
    me.alarm("swarm", swarms);
    const tariff = await me.document("tariff");
    return tariff && [tariff.version, tariff.value];
  },
  remove(me) {
    me.state = null;
  },
};
"""
IDS = "north", "south"
Hive = collections.namedtuple("Hive", "visits formats swarms")  # the last format is the stored one


def call_as_device(world, site, name, method, argument=None):
    node, tokens = world.via(site), world.notes["keepers"]
    world.say(f"{node.name}: the device {name} calls {method}({argument})")
    if name not in tokens:
        tokens[name] = node.command("fleet", "token", "keepers", name, "--key", f"{world.directory}/app.key").strip()
    answer = ctx(node, "call", "Hive", name, method, argument, {"once": f"{site}-{world.number}"},
                 headers={"Authorization": f"Bearer {tokens[name]}"})
    require(answer["device"] == {"fleet": "keepers", "id": name}, f"the app takes {name} for {answer['device']}")
    if stranger := site.notes["fleet"].get("token"):
        node.ask("GET", "/app/", None, {"Authorization": f"Bearer {stranger}"}, expect=(403,))
    world.counts[f"(hives: {method})"] += 1
    return answer.get("result")


def visit(world, site, name):
    old, swarms = site.notes["hives"].get(name) or Hive(0, [format_of(site)], False), world.random.random() < 0.6
    migrates = old.formats[-1] < format_of(site)
    site.notes["hives"][name] = Hive(old.visits + 1, old.formats + [format_of(site)] * migrates, swarms)
    read = call_as_device(world, site, name, "visit", swarms)
    version, body = site.notes["documents"].get("tariff", (0, None))
    require(read == (body and [version, body.decode()]), f"me.document gives {read}, not {version} with {body}")
    world.counts["(hives: migrate)"] += migrates


def check(world, site):
    """From the bucket, which also serves while there is no app."""
    for name, hive in site.notes["hives"].items():
        node = world.via(site)
        row = parse(node.ask("GET", f"/v1/kv/hives/{name}").body)
        state = row["state"]
        told = state and Hive(state["visits"], [*state["formats"], row["format"]], row.get("alarms") == ["swarm"])
        require(told == hive and (hive or not row.get("alarms")), f"{node.name} has {name} as {row}, not {hive}")


def await_alarm(site, pattern, wanted):
    def check_node(node):
        told = set(re.findall(pattern, node.ask("GET", "/v1/alarms").body.decode()))
        require(told == set(wanted), f"the alarms of {node.name} have {told} for `{pattern}`, not {wanted}")
    for node in site.up():
        eventually(lambda: check_node(node))


AFTER_RESTART.append(check)


@AFTER_STEP.append
def keep_bees(world):
    if site := some_app(world, "hives", 0.2):
        name = world.random.choice(IDS)
        if site.notes["hives"].get(name) and world.random.random() < 0.3:
            call_as_device(world, site, name, "remove")
            site.notes["hives"][name] = None
        else:
            visit(world, site, name)
        check(world, site)


@AFTER_STEP.append
def switch_alarm(world):
    if site := some_app(world, "hives", 0.03):
        is_on = site.notes["app"]["frost"] = not site.notes["app"].get("frost")
        world.say(f"ctx.alarm at the {site}: {is_on}")
        ctx(world.via(site), "alarm", "frost", is_on)
        await_alarm(site, "It freezes", ["It freezes"] * is_on)
        world.counts["(switches of ctx.alarm)"] += 1


@AFTER_RESTORE.append
def hives_are_back(world, restored, site, saved):
    """And they migrate."""
    restored.notes["hives"] = dict(saved["hives"])
    if saved["hives"] and versions(restored):
        restored.notes["app"]["raised_by"].append(f"1.{world.number}")
        apply(world, restored, restored.nodes[0])
        for name in saved["hives"]:
            visit(world, restored, name)
    check(world, restored)


@AT_END.append
def the_alarm_counts_the_hives(world):
    for site in with_app(world):
        check(world, site)
        count = sum(hive.swarms for hive in site.notes["hives"].values() if hive)
        await_alarm(site, r"(\d+) objects? of class `Hive`: Bees swarm", [str(count)] * bool(count))
