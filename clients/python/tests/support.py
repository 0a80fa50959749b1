"""What the tests share: real nodes, a relay in front of one, and a server that answers as a test says."""

import json
import os
import select
import signal
import socket
import subprocess
import tempfile
import threading
import time
import unittest
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import ringfort

KINDS = "lww", "strong", "map", "register", "siblings", "file"
# A test that runs for this long is taken to hang.
HANG_S = 100


def until(holds):
    deadline = time.monotonic() + 60
    while not (found := holds()):
        assert time.monotonic() < deadline, "waited in vain"
        time.sleep(0.02)
    return found


class Relay:
    """Passes connections on to a node. It cuts the connection in place of the next `lose` answers to writes
    that contain `writes_with`, and in place of passing on a request that contains `refuse`. It also cuts
    each connection that has carried `cut_after` bytes."""

    def __init__(self, url, delay=0.0):
        self.port, self.delay, self.lose, self.writes, self.reads = int(url.rsplit(":", 1)[1]), delay, 0, 0, 0
        self.on_loss, self.writes_with, self.refuse = lambda: None, b"", None
        self.cut_after = float("inf")
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            threading.Thread(target=self.relay, args=(self.listener.accept()[0],), daemon=True).start()

    def relay(self, client):
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", self.port)) as node:
            is_write, carried = False, 0
            while data := (ready := select.select([client, node], [], [])[0][0]).recv(65536):
                if (carried := carried + len(data)) > self.cut_after:
                    return
                if ready is client and b" HTTP/1.1\r\n" in data:
                    if self.refuse and self.refuse in data:
                        return
                    is_write = not data.startswith(b"GET") and self.writes_with in data
                    self.writes += is_write
                    self.reads += data.startswith(b"GET /v1/kv/")
                    time.sleep(self.delay)
                elif ready is node and is_write and self.lose:
                    self.lose -= 1
                    self.on_loss()
                    return
                (node if ready is client else client).sendall(data)


def serve(test, answer, nodes=(404, {}, b"")):
    """Returns the URL of a server. `answer(request)` gives the status, the headers and the body. `nodes` are those
    for `/v1/nodes`."""

    class Handler(BaseHTTPRequestHandler):
        def do(self):
            self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, headers, body = nodes if self.path == "/v1/nodes" else answer(self)
            self.send_response_only(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = do

    server = test.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    test.addCleanup(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


class Case(unittest.TestCase):
    token = "rf_test"

    def setUp(self):
        signal.signal(signal.SIGALRM, lambda *_: self.fail("the test hangs"))
        signal.alarm(HANG_S)
        self.addCleanup(signal.alarm, 0)

    def client(self, urls, **options):
        return self.enterContext(ringfort.Client(urls, self.token, **options))


class ClusterCase(Case):
    """The tests of a class share a cluster, which has one bucket of each kind."""

    nodes = "1"
    dev_options = ()

    @classmethod
    def setUpClass(cls):
        directory = cls.enterClassContext(tempfile.TemporaryDirectory())
        port = os.environ.get("PORT", "17480")
        words = [os.environ.get("RINGFORT_BINARY", "ringfort"), "dev", "--json", "--nodes", cls.nodes, "--port", port]
        words += cls.dev_options
        dev = cls.enterClassContext(subprocess.Popen(words, cwd=directory, stdout=subprocess.PIPE, text=True))
        cls.addClassCleanup(dev.terminate)
        text = ""
        while True:
            text += (line := dev.stdout.readline())
            with suppress(ValueError):
                cls.dev = json.loads(text)
                break
            assert line, "ringfort dev has ended"
        cls.urls, cls.token = cls.dev["endpoints"], cls.dev["admin_token"]
        cls.db = cls.enterClassContext(ringfort.Client(cls.urls, cls.token))
        for kind in KINDS:
            cls.db.create_bucket(kind, kind)
        # Each node must know the buckets before a test picks one.
        for url in cls.urls:
            with ringfort.Client(url, cls.token, discover=False) as one:
                until(
                    lambda one=one: (
                        set(KINDS) <= {row["name"] for row in one.request("GET", "/v1/buckets").json()["buckets"]}
                    )
                )
