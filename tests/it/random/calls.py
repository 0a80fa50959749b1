"""`ctx.fetch`, with the server's address and secret and `call_proxy`. One listener plays both server and proxy."""
import base64

from apps import PARTS, ctx, some_app, versions
from nodes import HOST, Handler, eventually, require
from world import AFTER_RESTART, AFTER_RESTORE, AFTER_STEP, TRAITS

TRAITS["calls"] = "`ctx.fetch` and `call_proxy`"
PARTS["calls"] = 'servers.mill.about = "Tells what it was asked"\n', ""
# Ringfort takes it for another machine and so uses the proxy, yet a direct call also stays on loopback.
FAR_HOST = f"[::ffff:{HOST}]"


class Echo(Handler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.answer(200, [self.path, self.headers["Authorization"], self.headers["Proxy-Authorization"], body])


def set_server(world, site, port):
    """Only the same URL keeps the secret."""
    node, old = world.via(site), site.notes["app"].get("server", {})
    origin = f"http://{world.random.choice([HOST, FAR_HOST, FAR_HOST])}:{port}"
    new = {"url": origin, "secret": world.random.choice([f"secret-{world.number}", None])}
    world.say(f"{node.name}: the app's server is {new}")
    node.ask("PUT", "/v1/app/servers/mill", new)
    site.notes["app"]["server"] = old if old.get("url") == origin and not new["secret"] else new


def set_proxy(world, site, port):
    login = site.notes["calls"]["login"] = world.random.choice([f"mill:word-{world.number}"] * 2 + [None])
    words = ["set", "call_proxy", f"http://{login}@{HOST}:{port}"] if login else ["unset", "call_proxy"]
    world.say(f"{words[0]} call_proxy of the {site}")
    world.via(site).command("config", *words)


def check(world, site):
    if not (server := site.notes["app"].get("server")):
        return
    login, body = site.notes["calls"].get("login") if FAR_HOST in server["url"] else None, f"grüß {world.number}"
    wanted = [server["url"] * bool(login) + "/logs?a=b", server["secret"] and f"Bearer {server['secret']}",
              login and f"Basic {base64.b64encode(login.encode()).decode()}", body]

    def check_node(node):
        told = ctx(node, "fetch", "mill", "/logs?a=b", {"method": "POST", "body": body})["result"]
        require(told == wanted, f"ctx.fetch at {node.name} arrives as {told}, not {wanted}")
    site.agree()
    for node in site.up():
        eventually(lambda: check_node(node))
    world.counts["(fetches through the proxy)" if login else "(direct fetches)"] += 1


AFTER_RESTART.append(check)


@AFTER_STEP.append
def change_calls(world):
    if site := some_app(world, "calls", 0.06):
        port = world.server(Echo).server_port
        if not site.notes["calls"]:
            for node in site.up():  # so that each has it in force before the next request
                node.command("config", "set", "may_call", f"{FAR_HOST}:{port}")
        set_proxy(world, site, port)
        set_server(world, site, port)
        check(world, site)


@AFTER_RESTORE.append
def no_secret_is_back(world, restored, site, saved):
    """Neither that of the server nor the proxy with its password, but `may_call` is."""
    if versions(restored) and (server := saved["app"].get("server")):
        restored.nodes[0].ask("DELETE", "/v1/app/servers/mill", expect=(404,))
        restored.notes["app"]["server"] = server | {"secret": None}
        restored.nodes[0].ask("PUT", "/v1/app/servers/mill", {"url": server["url"]})
        check(world, restored)
