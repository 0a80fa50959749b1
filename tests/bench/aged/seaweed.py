"""Backups to SeaweedFS through a proxy that cuts connections and responds with 503, while the uploader is killed."""

import contextlib
import hashlib
import json
import os
import socket
import socketserver
import subprocess
import threading

from large import started

from cluster import Client, free_port, wait_for

FILES = 20
SECRET = "not/a+real=secret-0123456789"


class Proxy(socketserver.BaseRequestHandler):
    """Ringfort sends one request on each connection."""

    def handle(self):
        state, head = self.server, self.request.recv(65536)
        state.requests += 1
        if state.is_away:
            return

        is_part = head.startswith(b"PUT") and b".backup" in head[:300]
        is_download = head.startswith(b"GET") and b".backup" in head.split(b"?")[0]
        state.parts += is_part

        if is_part and state.parts % 50 == 10:
            state.refused += 1
            self.request.sendall(b"HTTP/1.1 503 Slow Down\r\nContent-Length: 0\r\n\r\n")
            self.pipe(self.request, None, None)
            return

        with socket.create_connection(("127.0.0.1", state.target)) as server:
            server.sendall(head)
            limit = 3_000_000 if is_part and state.parts % 50 == 20 else None
            threading.Thread(target=self.pipe, args=(self.request, server, limit), daemon=True).start()
            self.pipe(server, self.request, 700_000_000 if is_download else None)

    def pipe(self, source, sink, limit):
        passed = 0
        with contextlib.suppress(OSError):
            while piece := source.recv(1 << 20):
                passed += len(piece)
                if limit and passed > limit:
                    self.server.cuts += 1
                    source.shutdown(socket.SHUT_RDWR)
                    break
                if sink:
                    sink.sendall(piece)
        with contextlib.suppress(OSError):
            (sink or source).shutdown(socket.SHUT_RDWR)


class Storage:
    def __init__(self, directory, cleanups):
        directory.mkdir(parents=True)
        credentials = [{"accessKey": "ringfort", "secretKey": SECRET}]
        identity = {"name": "site", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

        self.ports = {
            f"{it}.port{kind}": free_port() for it in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")
        }
        command = ["weed", "server", "-s3", f"-dir={directory}", f"-s3.config={directory}/s3.json", "-ip=127.0.0.1"]
        command += ["-ip.bind=127.0.0.1", "-s3.port.iceberg=0", "-volume.max=100", "-master.telemetry=false"]
        with open(directory / "log", "w") as log:
            server = subprocess.Popen(
                command + [f"-{name}={port}" for name, port in self.ports.items()], stdout=log, stderr=log
            )
        cleanups.callback(lambda: (server.kill(), server.wait()))

        self.proxy = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy)
        vars(self.proxy).update(target=self.ports["s3.port"], parts=0, cuts=0, refused=0, daemon_threads=True)
        vars(self.proxy).update(requests=0, is_away=False)
        threading.Thread(target=self.proxy.serve_forever, daemon=True).start()
        wait_for("SeaweedFS", lambda: self.rclone("mkdir", ":s3:backups", check=False) is not None, 120)

    def rclone(self, *words, check=True):
        flags = [f"--s3-endpoint=http://127.0.0.1:{self.ports['s3.port']}", "--s3-provider=SeaweedFS", "--config="]
        flags += ["--s3-access-key-id=ringfort", f"--s3-secret-access-key={SECRET}"]
        ended = subprocess.run(
            ["rclone", *flags, *words], stdout=subprocess.PIPE, check=check, env={"PATH": os.environ["PATH"]}
        )
        return None if ended.returncode else ended.stdout

    def backups(self):
        return json.loads(self.rclone("lsjson", "--recursive", "--files-only", "--include=*.backup.*", ":s3:backups"))

    def unfinished(self):
        return json.loads(self.rclone("backend", "list-multipart-uploads", ":s3:backups"))["backups"] or []

    def configure(self, node, **changes):
        settings = {"url": f"http://127.0.0.1:{self.proxy.server_address[1]}/backups", "folder": "sites/north"}
        for key, value in (settings | {"access_key": "ringfort", "secret": SECRET} | changes).items():
            Client(node).retry("PUT", f"/v1/settings/backup_s3_{key}", json.dumps({"value": value}))

    def shell(self, script):
        master = f"-master=127.0.0.1:{self.ports['master.port']}.{self.ports['master.port.grpc']}"
        subprocess.run(["weed", "shell", master], input=script, text=True, check=True)


def check_files(cluster, digests):
    client = Client(cluster.nodes[0])
    for number, digest in enumerate(digests):
        assert hashlib.sha256(client.retry("GET", f"/v1/files/firmware/{number}")).digest() == digest


def wait_for_alarm(node, cause):
    def find():
        return [it for it in node.get("/v1/status")["alarms"] if it["code"] == "backup_failed" and cause in str(it)]

    wait_for(f"an alarm with `{cause}`", find, 300)
    print("alarm:", find()[0], flush=True)


def upload_under_faults(cluster, storage, key):
    first, digests = cluster.nodes[0], []
    client = Client(first)
    client.retry("PUT", "/v1/buckets/firmware", '{"kind":"file"}')
    for number in range(FILES):
        image = os.urandom(100_000_000)
        client.retry("PUT", f"/v1/files/firmware/{number}", image)
        digests.append(hashlib.sha256(image).digest())

    first.command("config", "set", "backup_key", subprocess.check_output(["age-keygen", "-y", key], text=True).strip())
    storage.configure(first)
    print(first.command("config", "test", "s3"), flush=True)

    wait_for("30 parts", lambda: storage.proxy.parts >= 30, 600)
    (uploader,) = [it["machine"] for it in first.get("/v1/backups")["machines"] if it["running"]]
    next(node for node in cluster.nodes if node.name == uploader).stop(is_killed=True)
    assert len(storage.unfinished()) == 1

    wait_for("the backup", storage.backups, 1800)
    assert not storage.unfinished() and storage.proxy.cuts and storage.proxy.refused
    print(
        f"killed {uploader}; {storage.proxy.cuts} cuts, {storage.proxy.refused} times 503; no abandoned upload",
        flush=True,
    )
    return digests


def check_refusals(cluster, storage):
    node = cluster.nodes[0]
    Client(node).retry("PUT", "/v1/buckets/readings", "{}")
    node.command("config", "set", "backup_keep", "1")
    storage.configure(node)
    wait_for("a backup", lambda: len(storage.backups()) == 2, 120)
    before = storage.backups()

    for changes, cause in ({"secret": "wrong"}, "secret key is wrong"), ({"access_key": "other"}, "the access key"):
        storage.configure(node, **changes)
        wait_for_alarm(node, cause)

    storage.shell("lock\ns3.bucket.quota -name=backups -op=set -sizeMB=1\ns3.bucket.quota.enforce -apply\n")
    storage.configure(node, folder="sites/south")
    wait_for_alarm(node, "full")

    (cluster.dir / "drill").write_text("clock=-7200")
    storage.configure(node, folder="sites/east")
    wait_for_alarm(node, "clock")
    assert storage.backups() == before


def s3(options):
    with contextlib.ExitStack() as cleanups:
        storage, key = Storage(options.keep / "seaweed", cleanups), options.keep / "seaweed/backup.key"
        subprocess.run(["age-keygen", "-o", key], check=True)
        with started(options.binary, options.keep / "lost", 3) as cluster:
            digests = upload_under_faults(cluster, storage, key)
        (backup,) = storage.backups()

        with started(options.binary, options.keep / "new", 1) as cluster:
            cuts = storage.proxy.cuts
            storage.configure(cluster.nodes[0])
            cluster.nodes[0].command("restore", "--s3", backup["Name"], "--key", key)
            cluster.nodes[0].command("config", "unset", "backup_s3_url")
            check_files(cluster, digests)
            assert storage.proxy.cuts > cuts

        with started(options.binary, options.keep / "fetched", 1) as cluster:
            storage.rclone("copyto", f":s3:backups/{backup['Path']}", cluster.dir / "file")
            cluster.nodes[0].command("restore", cluster.dir / "file", "--key", key)
            check_files(cluster, digests)
        print(f"{backup['Size']:,} bytes restore whole, from S3 and from the file of rclone", flush=True)

        with started(options.binary, options.keep / "refused", 1) as cluster:
            check_refusals(cluster, storage)
