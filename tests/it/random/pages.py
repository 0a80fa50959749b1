"""The web port of every machine: the app's pages, one user, a secret, and live streams. Their bucket is outside the model."""
import contextlib
import copy
import http.client
import re
import time
from urllib.parse import urlsplit

from apps import AFTER_SWITCH, FILES, PARTS, ctx, some_app, versions
from nodes import HOST, PATIENCE, BadAnswer, eventually, parse, require
from world import AFTER_RESTART, AFTER_RESTORE, AFTER_STEP, TRAITS

TRAITS["pages"] = "the app's pages, `ctx.user`, `ctx.secret` and `ctx.live`"
PARTS["pages"] = """web = { dir = "pages", public = ["/version.txt"], devices = ["/app/"] }
secrets.gate.about = "Opens the orchard"
buckets.news = {}
""", """routes["/app/user"] = (ctx) => Response.json(ctx.user);
routes["/app/news"] = (ctx) => ctx.live("news", "orchard/");
routes["/app/gate"] = (ctx) => {
  try {
    return new Response(ctx.secret("gate"));
  } catch (error) {
    return new Response(error.code);
  }
};
"""
FILES.update({"pages/index.html": "<p>%(version)s", "pages/version.txt": "%(version)s"})
USER = "gardener"


def browser_at(node):
    """The same machine at its web port, which changes with each start, and without the token."""
    url = (node.get("/v1/app")["pages"] or {}).get("url")
    require(url, f"{node.name} serves no pages")
    browser = copy.copy(node)
    browser.port, browser.token = urlsplit(url).port, None
    return browser


def check_node(site, node):
    notes, version, browser = site.notes["pages"], versions(site)[0], browser_at(node)
    session, secret = {"Cookie": notes["cookie"]}, site.notes["app"].get("secret")
    wanted = {"/a/deep/link": f"<p>{version}", "/app/gate": secret or "secret_missing"}
    for path, text in wanted.items():
        found = browser.ask("GET", path, None, session | {"Accept": "text/html"}).body.decode()
        require(found == text, f"{path} at {node.name} is {found!r}, not {text!r}")
        for stranger in {}, *({"Cookie": cookie} for cookie in notes["ended"].values()):
            browser.ask("GET", path, None, stranger | {"Accept": "text/html"}, expect=(401,))

    public = browser.ask("GET", "/version.txt").body.decode()
    require(public == version, f"{node.name} has the public file of {public}, not {version}")
    require(b"gate-code-" not in node.ask("GET", "/v1/app").body, f"{node.name} shows a secret", BadAnswer)

    user = parse(browser.ask("GET", "/app/user", None, session).body)
    model = {"id": notes.setdefault("id", user["id"]), "name": USER, "scopes": ["app"], "groups": notes["groups"]}
    require(user == model, f"ctx.user at {node.name} is {user}, not {model}", BadAnswer)
    require(user["id"] not in notes["ended"], f"a new user has the id {user['id']} of a removed one", BadAnswer)


def check(world, site):
    if site.notes["pages"] and versions(site):
        site.agree()
        for node in site.up():
            eventually(lambda: check_node(site, node))
        world.counts["(checks of the pages)"] += 1


AFTER_RESTART.append(check)
AFTER_SWITCH.append(check)


def sign_in(site, node):
    link = re.search(r"/sign-in/link/\S+", node.command("user", "link", USER))[0]
    console = copy.copy(node)
    console.token = None
    site.notes["pages"]["cookie"] = console.ask("GET", link, expect=(303,)).headers["Set-Cookie"].partition(";")[0]


def create_user(site, node):
    """It must not inherit the groups of an earlier user of this name."""
    node.ask("PUT", f"/v1/users/{USER}", {"scopes": ["app"]})
    site.notes["pages"]["groups"] = []
    sign_in(site, node)


def change_user(world, site):
    """Returns the reason with which the user's streams must end."""
    node, notes = world.via(site), site.notes["pages"]
    if notes["groups"] and world.random.random() < 0.5:
        world.say(f"{node.name}: the user is removed and created again")
        node.ask("DELETE", f"/v1/users/{USER}", if_done=(404,))
        notes["ended"][notes.pop("id")] = notes["cookie"]
        create_user(site, node)
        return "access"

    notes["groups"] = world.random.choice([it for it in ([], ["east"], ["east", "west"]) if it != notes["groups"]])
    world.say(f"{node.name}: the user gets the groups {notes['groups']}")
    node.ask("PUT", f"/v1/users/{USER}", {"groups": notes["groups"]})
    return "renew"


def change_secret(world, site):
    node, notes = world.via(site), site.notes["app"]
    if notes.pop("secret", None) and world.random.random() < 0.5:
        node.ask("DELETE", "/v1/app/secrets/gate", if_done=(404,))
    else:
        notes["secret"] = f" gate-code-{world.number} grüß\n"
        node.ask("PUT", "/v1/app/secrets/gate", {"value": notes["secret"]})
    world.say(f"{node.name}: the app's secret is {notes.get('secret')!r}")


def events_at(site, node):
    """The names and data of a stream's events, without the beats."""
    end = time.monotonic() + PATIENCE
    with contextlib.closing(http.client.HTTPConnection(HOST, browser_at(node).port, timeout=PATIENCE)) as connection:
        def connect():
            connection.close()
            connection.request("GET", "/app/news", headers={"Cookie": site.notes["pages"]["cookie"]})
            answer = connection.getresponse()
            require(answer.status not in (503, 504), f"{node.name} is too busy for a stream")
            require(answer.status == 200, f"a stream at {node.name} gets {answer.status}", BadAnswer)
            return answer

        for line in eventually(connect):
            require(time.monotonic() < end, f"the stream at {node.name} lacks an event")
            field, _, text = line.decode().strip().partition(": ")
            if field == "event":
                name = text
            elif field == "data" and name != "beat":
                yield name, parse(text)
    raise BadAnswer(f"the stream at {node.name} ends too early")


def await_news(world, events, key):
    """A `reset` may stand for the change. Earlier changes may repeat."""
    for name, data in events:
        require(name == "reset" or data.get("key", "").startswith("orchard/"), f"a stream has {name} {data}")
        if name == "reset" or data["key"] == key:
            require(name == "reset" or data.get("value") == [world.number], f"a stream has the change {data}")
            world.counts[f"(live streams with a {name})"] += 1
            return


def listen_while_user_changes(world, site):
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(contextlib.closing(events_at(site, node))) for node in site.up()]
        require(all(next(events)[0] == "reset" for events in streams), "a stream does not begin with `reset`")

        key = f"orchard/{world.number}"
        for written in "orchards", key:
            ctx(world.via(site), "put", "news", written, [world.number])
        for events in streams:
            await_news(world, events, key)

        reason = change_user(world, site)
        site.agree()
        ctx(world.via(site), "put", "news", f"{key}/late", [])
        for events in streams:
            name, data = next(it for it in events if it[0] == "end" or it[1].get("key") == f"{key}/late")
            require(data == {"reason": reason}, f"a stream has {name} {data}, and does not end with {reason}")


@AFTER_STEP.append
def change_pages(world):
    if site := some_app(world, "pages", 0.08):
        if not site.notes["pages"]:
            site.notes["pages"]["ended"] = {}  # the cookie of each removed user, by its id
            world.via(site).command("config", "set", "web_port", "any")
            create_user(site, world.via(site))

        change_secret(world, site)
        check(world, site)
        listen_while_user_changes(world, site)
        check(world, site)


@AFTER_RESTORE.append
def pages_are_back(world, restored, site, saved):
    """With the user's id and groups, and without the secret."""
    if saved["pages"] and versions(restored):
        restored.notes["pages"] = copy.deepcopy(saved["pages"])
        sign_in(restored, restored.nodes[0])
        check(world, restored)
        world.counts["(restores that drop a secret of the app)"] += "secret" in saved["app"]
