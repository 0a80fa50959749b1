"""The office's syslog server. It must end up with every audit number from each machine, whatever came between."""
import collections
import contextlib
import json
import socket
import threading

from nodes import HOST, eventually, hang_up, require
from world import AFTER_STEP, AT_END, TRAITS

TRAITS["syslog"] = "a syslog server that is set, unset and broken"


class Server:
    def __init__(self, port):
        self.url, self.is_broken, self.numbers = f"tcp://{HOST}:{port}", False, collections.defaultdict(set)
        self.listener = socket.create_server((HOST, port))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with self.listener, contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.read, args=self.listener.accept()[:1], daemon=True).start()

    def read(self, connection):
        # A machine that is killed may leave half a message.
        with connection, connection.makefile("rb") as stream, contextlib.suppress(OSError, ValueError):
            if self.is_broken:
                connection.recv(1)  # a close with unread bytes resets the connection
                return
            rest = stream.read()
            while rest:
                length, rest = rest.split(b" ", 1)
                _, _, machine, _, _, kind, _, text = rest[:int(length)].decode().split(" ", 7)
                rest = rest[int(length):]
                if kind == "audit":
                    self.numbers[machine].add(json.loads(text)["seq"])


@AFTER_STEP.append
def change_syslog(world):
    if not world.has("syslog") or world.random.random() < 0.92:
        return
    notes = world.notes["syslog"]
    if not notes:
        notes["server"] = Server(next(world.ports))
        world.cleanups.callback(hang_up, notes["server"].listener)
    server = notes["server"]
    server.is_broken = world.random.random() < 0.3
    words = ["set", "syslog_url", server.url] if world.random.random() < 0.8 else ["unset", "syslog_url"]
    world.say(f"{words[0]} syslog_url" + ", and the server is broken" * server.is_broken)
    world.via(world.office).command("config", *words)


@AT_END.append
def syslog_has_the_audit(world):
    if server := world.notes["syslog"].get("server"):
        server.is_broken, first = False, world.office.nodes[0]
        first.command("config", "set", "syslog_url", server.url)
        wanted = set(range(1, first.get("/v1/audit")["head"]["seq"] + 1))
        for node in world.office.nodes:
            got = server.numbers[node.name]
            eventually(lambda: require(wanted <= got, f"syslog lacks {sorted(wanted - got)} of {node.name}"))
        world.counts["(audit entries in syslog)"] += len(wanted)
