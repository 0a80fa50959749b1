"""Real machines on loopback, requests to them, and a line between two sites that can be cut."""
import collections
import contextlib
import glob
import http.client
import http.server
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time

HOST = "127.0.0.1"
PATIENCE = 120  # seconds; only a hang should reach it, however busy the host is
BROKEN = 0  # the status of a request that got no answer
Answer = collections.namedtuple("Answer", "status body headers")


class Violation(Exception):
    """The product did what the model does not allow."""


class BadAnswer(Violation):
    """An unexpected refusal or an unreadable answer. No later answer makes up for it."""


def require(holds, why, otherwise=Violation):
    if not holds:
        raise otherwise(why)


def eventually(check):
    """Repeats a check until it finds no violation."""
    end = time.monotonic() + PATIENCE
    while True:
        try:
            return check()
        except BadAnswer:
            raise
        except Violation as violation:
            require(time.monotonic() < end, f"still after {PATIENCE} s: {violation}")
            time.sleep(0.05)


def parse(body):
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        raise BadAnswer(f"json.loads cannot read an answer ({error}): {body[:200]}") from None


def reserve_ports():
    """A socket that marks a block of 32 ports as taken, as in cluster.rs, and the others. No client is given such a
    port, so a killed machine finds its own still free."""
    for first in range(10_000 + os.getpid() % 625 * 32, 32_000, 32):
        with contextlib.suppress(OSError):
            mark = socket.create_server((HOST, first + 31))
            for port in range(first, first + 31):
                socket.create_server((HOST, port)).close()
            return mark, iter(range(first, first + 31))
    raise OSError("no free ports")


class Node:
    def __init__(self, binary, directory, name, ports):
        self.binary, self.name, self.data, self.log = binary, name, f"{directory}/{name}", f"{directory}/{name}.log"
        self.port, self.peer_port = ports
        self.process = self.token = None
        # None of the caller's RINGFORT_* may lead to a foreign cluster.
        self.environment = {"PATH": os.defpath, "HOME": directory}

    def launch(self, *more):
        words = ["run", "--data", self.data, "--name", self.name, "--listen", f"http://{HOST}:{self.port}",
                 "--peer-listen", f"{HOST}:{self.peer_port}", *more]
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen([self.binary, *words], env=self.environment, stdin=subprocess.DEVNULL,
                                            stdout=log, stderr=log, process_group=0)

    def start(self, *more):
        self.launch(*more)
        eventually(lambda: require(self.process.poll() is not None or self.send("GET", "/healthz").status == 200,
                                   f"{self.name} does not answer"))
        require(self.process.poll() is None, f"{self.name} ends at its start with {self.process.returncode}")

    def kill(self):
        """Kills supervisor and worker, and waits until no thread of theirs can hold the data directory."""
        if process := self.process:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            eventually(lambda: require(not is_alive(process.pid), f"{self.name} does not end"))
            process.wait()
            self.process = None

    def command(self, *words, expect=0):
        end = time.monotonic() + PATIENCE
        while True:
            done = subprocess.run([self.binary, *words], env={**self.environment, "RINGFORT_DATA": self.data},
                                  cwd=self.data, capture_output=True, text=True, timeout=3 * PATIENCE)
            if done.returncode != 75 or time.monotonic() > end:  # 75 says "try again later"
                require(done.returncode == expect,
                        f"`{' '.join(words)}` ends with {done.returncode}: {done.stderr[-600:]}")
                return done.stdout
            time.sleep(0.2)

    def invite(self):
        return re.search(r"--join (\S+)", self.command("invite"))[1]

    def send(self, method, path, body=None, headers=()):
        headers = {**({"Authorization": f"Bearer {self.token}"} if self.token else {}), **dict(headers)}
        if isinstance(body, dict):
            body, headers = json.dumps(body), {"Content-Type": "application/json", **headers}
        with contextlib.closing(http.client.HTTPConnection(HOST, self.port, timeout=PATIENCE)) as connection:
            try:
                connection.request(method, path, body, headers)
                answer = connection.getresponse()
                return Answer(answer.status, answer.read(), answer.headers)
            except (OSError, http.client.HTTPException) as error:
                return Answer(BROKEN, repr(error).encode(), {})

    def ask(self, method, path, body=None, headers=(), expect=(200, 201, 204), if_done=(), retry=(503, 504)):
        """Repeats a request while the machine is busy. `if_done` is what a repeat gets if a 504 had taken effect."""
        end = time.monotonic() + PATIENCE
        while (answer := self.send(method, path, body, headers)).status in retry and time.monotonic() < end:
            expect = (*expect, *if_done) if answer.status == 504 else expect
            time.sleep(0.1)
        if answer.status not in expect:
            raise BadAnswer(f"{self.name}: {method} {path:.99} gets {answer.status}, not {expect}: {answer.body[:400]}")
        return answer

    def get(self, path):
        return parse(self.ask("GET", path).body)


def is_alive(group):
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            for thread in glob.glob(f"/proc/{pid}/task/*/stat") if os.getpgid(int(pid)) == group else ():
                with open(thread) as stat:
                    if stat.read().rpartition(") ")[2][:1] not in "ZX":
                        return True
    return False


class Handler(http.server.BaseHTTPRequestHandler):
    """For the servers that machines call."""

    def answer(self, status, value):
        body = json.dumps(value).encode()
        with contextlib.suppress(OSError):  # the machine may have been killed
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", len(body))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass


class Line:
    """Carries connections to a port unless it is cut."""

    def __init__(self, port, far_port):
        self.url, self.far_port, self.is_cut, self.ends = f"http://{HOST}:{port}", far_port, False, set()
        self.server, self.lock = socket.create_server((HOST, port)), threading.Lock()
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with self.server, contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.connect, args=self.server.accept()[:1], daemon=True).start()

    def connect(self, near):
        with near, contextlib.suppress(OSError), socket.create_connection((HOST, self.far_port)) as far:
            with self.lock:
                if self.is_cut:
                    return
                self.ends |= {near, far}
            threading.Thread(target=self.carry, args=(far, near), daemon=True).start()
            self.carry(near, far)

    def carry(self, source, target):
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                target.sendall(data)
        hang_up(source, target)

    def cut(self):
        with self.lock:
            hang_up(*self.ends)
            self.is_cut, self.ends = True, set()


def hang_up(*sockets):
    for one in sockets:
        with contextlib.suppress(OSError):
            one.shutdown(socket.SHUT_RDWR)
