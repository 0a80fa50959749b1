"""A sink of the office that pushes with `Authorization`. Its bucket is outside the model."""
from nodes import HOST, Handler, eventually, require
from world import AFTER_STEP, TRAITS

TRAITS["authorization"] = "a push sink whose Authorization is set, kept and removed"
NAME = "pushed"


class Receiver(Handler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.headers["Authorization"], body))
        self.send_response(204)
        self.end_headers()


@AFTER_STEP.append
def change_authorization(world):
    if not world.has("authorization") or not world.is_whole() or world.random.random() < 0.94:
        return
    node, notes = world.via(world.office), world.notes["authorization"]
    if not notes:
        notes.update(header=None)
        node.command("bucket", "create", NAME)
    server, new = world.server(Receiver), f"secret-{world.number}"
    token = world.random.choice([new, None, ""]) if notes["header"] else new
    world.say(f"{node.name}: sink {NAME} with the authorization {token!r}")
    definition = {"buckets": [NAME], "to": f"http://{HOST}:{server.server_port}/", "authorization": token}
    shown = node.ask("PUT", f"/v1/sinks/{NAME}", definition).body
    require(b"secret-" not in shown, f"a sink shows its authorization: {shown}")
    notes["header"] = {new: f"Bearer {new}", None: notes["header"], "": None}[token]
    world.office.agree()
    key = f"step-{world.number}-key"
    node.ask("PUT", f"/v1/kv/{NAME}/{key}", {})

    def headers():
        return {header for header, body in server.requests if key.encode() in body}
    eventually(lambda: require(headers(), f"{key} does not reach the receiver"))
    require(headers() == {notes["header"]}, f"{key} came with {headers()}, not {notes['header']}")
    world.counts["(authorizations checked)"] += 1
