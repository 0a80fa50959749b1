"""The two sites with their model, the table of steps, and the writes and reads that all features share."""
import base64
import collections
import contextlib
import copy
import hashlib
import http.server
import itertools
import json
import shutil
import threading
import time
from urllib.parse import quote

from model import JSON, LONG, SHORT, as_content, merge
from nodes import (BROKEN, HOST, PATIENCE, BadAnswer, Line, Node, Violation, eventually, hang_up, parse, require,
                   reserve_ports)

# Few keys, so that steps meet.
KEYS = [b"plain", b"a/b c", b"\xff\x00%2F?#", "a/grüß\n".encode(), b"k" * 1024]
FULL_KEY = b"full"  # for the limits; seldom overwritten, so that backups and links meet it
SENT_KINDS = "lww", "siblings", "map"  # those that the link takes; a sink also takes "strong"
Step = collections.namedtuple("Step", "run weight targets bears_outage")
STEPS = {}
TRAITS = {"etags": "the check that no ETag names two contents", "ttls": "lifetimes of buckets and writes"}
AT_END = []  # checks that take the world
AFTER_STEP = []  # moves that take the world, and change nothing that steps choose by
AFTER_LIST = []  # checks that take the world and a bucket of values
AFTER_RESTART = []  # checks that take the world and the site
BEFORE_RESTORE = []  # preparations that take the world, the new machine and the backup
AFTER_RESTORE = []  # checks that take the world, the restored site, the saved one, and its notes as they were saved


def step(weight, targets, bears_outage=False):
    """Declares a step. `targets(world)` lists what it can work on now; one that is listed twice is twice as likely.
    Steps may choose by the model and by `world.random`, but not by answers or the clock, or a seed would not replay."""
    def declare(run):
        STEPS[run.__name__.replace("_", "-")] = Step(run, weight, targets, bears_outage)
        return run
    return declare


def brief(thing):
    if isinstance(thing, bytes):
        return repr(thing) if len(thing) <= 200 else f"{thing[:24]}… ({len(thing)} bytes, {digest(thing)[:8]})"
    values = [f"{brief(body)} as {kind}" for kind, body in thing[:5]] + [f"{len(thing) - 5} more"] * (len(thing) > 5)
    return " beside ".join(values) or "nothing"


def digest(body):
    return hashlib.sha256(body).hexdigest()


def file_etag(body):
    return f'"{digest(body)}"'


def require_among(content, allowed, what):
    if content not in allowed:
        choices = "\n       or: ".join(sorted(map(brief, allowed)))
        raise Violation(f"{what}\n     read: {brief(content)}\n  allowed: {choices}")


def loosely(content):
    """Lists and events embed JSON, which loses its white space."""
    def one(kind, body):
        try:
            return as_content(json.loads(body))[0] if kind == JSON else (kind, body)
        except (ValueError, RecursionError):
            return kind, body
    return tuple(sorted(one(*value) for value in content))


def value_in(row):
    if "value_b64" in row:
        return row["content_type"], base64.b64decode(row["value_b64"])
    return row["content_type"], (row["text"] if "text" in row else json.dumps(row["value"])).encode()


def rows(node, path, member):
    """The keys and rows of all pages of a list."""
    after = ""
    while after is not None:
        page = node.get(path + after)
        for row in page[member]:
            yield base64.b64decode(row["key_b64"]) if "key_b64" in row else row["key"].encode(), row
        last = page.get("next_b64") or page["next"] and base64.b64encode(page["next"].encode())
        after = last and "&after_b64=" + quote(last, safe="")


class Site:
    def __init__(self, name, nodes):
        self.name, self.nodes, self.buckets = name, nodes, {}
        self.notes = collections.defaultdict(dict)  # for the features; a backup keeps a copy

    def __str__(self):
        return self.name

    def up(self):
        return [node for node in self.nodes if node.process]

    def agree(self):
        """Waits until all machines know of the last change to buckets, sinks, documents or the link."""
        def applied():
            return [node.get("/v1/status")["control"]["applied"] for node in self.up()]
        last = max(applied())
        eventually(lambda: require(min(applied()) >= last, f"a machine of the {self} stays behind"))

    def rest(self):
        """Waits until all machines see each other, and no data moves."""
        def check():
            for node in self.nodes:
                node.ask("GET", "/readyz")
                states = [member["state"] for member in node.get("/v1/members")["members"]]
                require(states == ["up"] * len(self.nodes), f"{node.name} sees its members as {states}")
                require(node.get("/v1/ring")["at_rest"], f"the ring of the {self} is not at rest")
        eventually(check)


class World:
    def __init__(self, binary, directory, without):
        self.binary, self.directory, self.without = binary, directory, without
        self.mark, self.ports = reserve_ports()
        self.nodes, self.sites, self.line, self.linked, self.etags = [], [], None, set(), {}
        self.number, self.random, self.drawn, self.counts = 0, None, set(), collections.Counter()  # of the steps
        self.notes = collections.defaultdict(dict)  # for the features
        self.cleanups = contextlib.ExitStack()

    def start(self):
        self.office, self.plant = self.sites = [self.found("office", 3), self.found("plant", 1)]
        self.line = Line(next(self.ports), self.office.nodes[0].port)
        self.spare_ports = next(self.ports), next(self.ports)

    def node(self, name, ports):
        self.nodes.append(Node(self.binary, self.directory, name, ports))
        return self.nodes[-1]

    def found(self, name, machines):
        nodes = [self.node(f"{name}{number + 1}", (next(self.ports), next(self.ports))) for number in range(machines)]
        nodes[0].start()
        token = nodes[0].command("token", "create", "operator", "--scope", "admin").strip()
        for node in nodes[1:]:
            node.start("--join", nodes[0].invite())
        for node in nodes:
            node.token = token
        site = Site(name, nodes)
        if machines > 1:
            eventually(lambda: require(nodes[0].get("/v1/status")["survives"]["machines"], "no cluster forms"))
        site.rest()
        return site

    def end(self):
        for node in self.nodes:
            node.kill()
            # The crash reports stay beside the logs.
            with contextlib.suppress(FileNotFoundError):
                shutil.copytree(f"{node.data}/crashes", f"{node.data}.crashes", dirs_exist_ok=True)
            shutil.rmtree(node.data, ignore_errors=True)
        if self.line:
            hang_up(self.line.server)
        self.cleanups.close()
        self.mark.close()

    def server(self, handler):
        """The run's one HTTP server with this handler."""
        if handler not in self.notes["servers"]:
            server = self.notes["servers"][handler] = http.server.ThreadingHTTPServer((HOST, next(self.ports)), handler)
            server.requests = []
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            self.cleanups.enter_context(server)
            self.cleanups.callback(server.shutdown)
        return self.notes["servers"][handler]

    def has(self, name):
        return name not in self.without

    def say(self, what):
        print("       ", what, flush=True)

    def via(self, site):
        return self.random.choice(site.up())

    def is_whole(self):
        return all(node.process for site in self.sites for node in site.nodes)

    def revive(self):
        for site in self.sites:
            down = [node for node in site.nodes if not node.process]
            for node in down:
                self.say(f"start {node.name}")
                node.start()
            if down:
                site.rest()
                for check in AFTER_RESTART:
                    check(self, site)

    def buckets(self, *kinds):
        """Those that serve now. Linked and fresh ones count more, because most can go wrong there."""
        linked = 8 if self.line.is_cut else 2
        return [bucket for site in self.sites for bucket in site.buckets.values()
                if (not kinds or bucket.kind in kinds) and (bucket.n == 3 or site.up() == site.nodes)
                for _ in range(1 + linked * (bucket.name in self.linked) + 3 * (len(bucket.cells) < 2))]

    def twin(self, bucket):
        return (self.plant if bucket.site is self.office else self.office).buckets.get(bucket.name)

    def cross(self):
        """Waits until the line has carried all that it can, and checks what has arrived."""
        if self.line.is_cut or not self.linked:
            return
        self.revive()

        def is_idle():
            for site in self.sites:
                link = site.nodes[0].get("/v1/site")["link"]
                is_done = link["state"] in ("idle", "sending") and link["outgoing"]["waiting"] == 0
                require(is_done, f"the link of the {site} does not come to rest: {link}")
        eventually(is_idle)
        for name in sorted(self.linked):
            pair = [site.buckets[name] for site in self.sites]
            for key in sorted(pair[0].unsent | pair[1].unsent):
                merge(pair[0].cells[key], pair[1].cells[key])
                for bucket in pair:
                    bucket.unsent.discard(key)
                    eventually(lambda: self.check_key(bucket, key))

    def catch_up(self, bucket):
        """Whether a write has seen a change that is on its way would be chance. So sites collide only across a cut."""
        if bucket.site in self.sites and bucket.name in self.linked and self.twin(bucket).unsent:
            self.cross()

    def key(self):
        return self.random.choices([*KEYS, FULL_KEY], [8, 4, 4, 2, 2, 1])[0]

    def path(self, bucket, key):
        return f"/v1/{'files' if bucket.kind == 'file' else 'kv'}/{bucket.name}/{quote(key, safe='')}"

    def some_ttl(self, bucket):
        is_linked_map = bucket.kind == "map" and bucket.name in self.linked
        is_barred = bucket.kind == "strong" or bucket.has_strong_field or is_linked_map
        ttl = self.random.choice([None] * 10 + [SHORT, LONG])
        return ttl if self.has("ttls") and not is_barred else None

    def write(self, bucket, key, method, body, changes, headers=(), ttl=None, is_keyed=None, doomed=None,
              is_quiet=False, path=None):
        """Writes until it is acknowledged or rightly refused; `changes` pairs cells with what happens to them.
        The first try goes to `doomed`, a machine that is being killed. Returns the headers of an acknowledged write."""
        self.catch_up(bucket)
        node, headers, end = doomed or self.via(bucket.site), dict(headers), time.monotonic() + PATIENCE
        is_keyed, name = self.random.random() < 0.5 if is_keyed is None else is_keyed, self.random.getrandbits(64)
        path = path or self.path(bucket, key) + (f"?ttl={ttl}s" if ttl else "")
        shown = brief(json.dumps(body).encode() if isinstance(body, dict) else body or b"")
        if not is_quiet:
            self.say(f"{node.name}: {method} {path[:60]} {shown} {headers or ''}{' keyed' * is_keyed}")
        bucket.cells[key] = bucket.cell(key)  # also for a strong field, so that the key is checked from now on
        bucket.unsent.add(key)
        for attempt in itertools.count():
            # Each try is a request of its own, because the same key may count once or twice after a 504.
            headers |= {"Idempotency-Key": f"{name}-{attempt}"} if is_keyed else {}
            begin = time.time()
            answer = node.send(method, path, body, headers)
            if (bucket.kind, method, answer.status) == ("file", "DELETE", 204):
                answer = answer._replace(status=200)  # the model knows one status for success
            span = begin, time.time()
            allowed = changes[0][0].statuses(changes[0][1], span) | ({503, 504} if time.monotonic() < end else set())
            require(answer.status in allowed or doomed and answer.status == BROKEN,
                    f"{bucket}: {method} {path:.99} gets {answer.status}, not {allowed}: {answer.body[:400]}")
            self.counts[f"(writes answered {answer.status or 'never'})"] += 1
            if answer.status in (200, 504, BROKEN):
                for cell, change in changes:
                    cell.apply(change, span, is_sure=answer.status == 200)
            if answer.status not in (503, 504, BROKEN):
                return headers if answer.status == 200 else None
            if doomed:
                node, doomed = next(other for other in bucket.site.nodes if other is not doomed), None
            time.sleep(0.2)

    def note_etag(self, name, key, etag, content):
        require(etag, f"{name} key {brief(key)} has no ETag")
        digests, now = [(kind, digest(body)) for kind, body in content], brief(content)
        first, shown = self.etags.setdefault((name, key, etag), (digests, now))
        require(first == digests or not self.has("etags"),
                f"{name} key {brief(key)}: the ETag {etag} named {shown}, and now names {now}", BadAnswer)

    def read(self, node, bucket, key):
        is_register = bucket.kind == "register"
        path = f"/v1/register/{bucket.name}/{quote(key, safe='')}/state" if is_register else self.path(bucket, key)
        status, body, headers = node.ask("GET", path, expect=(200, 300, 404))
        if status == 404:
            code = parse(body)["code"]
            require(code == ("no_state" if is_register else "no_such_key"), f"{path:.99} gets {code}", BadAnswer)
            return (), headers
        if status == 300:
            return tuple(sorted(map(value_in, parse(body)["siblings"]))), headers
        return as_content(parse(body)) if bucket.kind == "map" else ((headers["Content-Type"], body),), headers

    def check_key(self, bucket, key):
        cell = bucket.cell(key)
        for node in bucket.site.up():
            begin, what = time.time(), f"{bucket} key {brief(key)} through {node.name}"
            content, headers = self.read(node, bucket, key)
            require_among(content, bucket.contents(key, begin), what)
            if content and bucket.kind == "file":
                require(headers["ETag"] == file_etag(content[0][1]), f"{what} has the ETag {headers['ETag']}")
            elif content and bucket.kind != "register":
                self.note_etag(bucket.name, key, headers["ETag"], content)
            if len(content) == 1:
                mortal = {bool(head.ttl) for state in cell.outcomes() for head in cell.heads(state)} or {False}
                left = headers["Ringfort-Expires-In-Ms"]
                require(bool(left) in mortal, f"{what} has the wrong lifetime: {left} ms")

    def check_bucket(self, bucket):
        self.catch_up(bucket)
        for key in sorted(bucket.cells):
            self.check_key(bucket, key)
        if bucket.kind == "file":
            self.check_file_list(bucket)
        elif bucket.kind != "register":
            self.check_list(bucket)

            # With a generator of their own, so that they do not shift the draws of the step.
            of_step, self.random = self.random, copy.copy(self.random)
            for check in AFTER_LIST:
                check(self, bucket)
            self.random = of_step

    def check_file_list(self, bucket):
        node, begin = self.via(bucket.site), time.time()
        # Small pages, so that some hold only deleted files and unfinished uploads.
        listed = {key: [(row["content_type"], row["size"], row["etag"])]
                  for key, row in rows(node, f"/v1/files/{bucket.name}?limit=2", "files")}
        for key in sorted({*listed, *bucket.cells}):
            allowed = [[(kind, len(body), file_etag(body)) for kind, body in content]
                       for content in bucket.contents(key, begin)]
            require(listed.get(key, []) in allowed,
                    f"{bucket} key {brief(key)} is {listed.get(key)} in the list of {node.name}, not one of {allowed}")

    def check_list(self, bucket):
        node, begin = self.via(bucket.site), time.time()
        listed = {key: tuple(map(value_in, row.get("siblings") or [row]))
                  for key, row in rows(node, f"/v1/kv/{bucket.name}?values=true", "keys")}
        for key in sorted({*listed, *bucket.cells}):
            require_among(loosely(listed.get(key, ())), set(map(loosely, bucket.contents(key, begin))),
                          f"{bucket} key {brief(key)} in the list of {node.name}")
