"""Two network namespaces, and a line between them that has a delay and can be cut."""

import contextlib
import ctypes
import multiprocessing
import os
import runpy
import subprocess
from pathlib import Path

SLOW_LINE = runpy.run_path(str(Path(__file__).parents[2] / "slow-line"))
ROUND_TRIP_S = 0.1
BYTES_PER_SECOND = 125e6
CLONE_NEWNET = 0x40000000
OWN_NAMESPACE = "/proc/thread-self/ns/net"

libc = ctypes.CDLL(None, use_errno=True)


def check(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def restoring_namespace():
    with open(OWN_NAMESPACE) as previous:
        try:
            yield
        finally:
            check(libc.setns(previous.fileno(), CLONE_NEWNET))


class Network:
    """The namespace of one site."""

    def __init__(self, address):
        self.address = address
        with restoring_namespace():
            check(libc.unshare(CLONE_NEWNET))
            self.namespace = os.open(OWN_NAMESPACE, os.O_RDONLY)
            self.device = SLOW_LINE["open_tun"]("line")
            script = f"link set lo up\naddress add {address}/24 dev line\nlink set line up mtu 9000\n"
            subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)

    @contextlib.contextmanager
    def entered(self):
        """The sockets and processes that this thread creates meanwhile belong to the namespace."""
        with restoring_namespace():
            check(libc.setns(self.namespace, CLONE_NEWNET))
            yield

    def sent_bytes(self):
        with self.entered():
            devices = Path("/proc/thread-self/net/dev").read_text()
        return int(devices.split("line:")[1].split()[8])


class Line:
    def __init__(self):
        self.ends = Network("10.77.0.1"), Network("10.77.0.2")
        self.relays = []
        self.connect()

    def connect(self, round_trip_s=ROUND_TRIP_S):
        """Each direction has a process, so that the load's threads do not delay it."""
        self.cut()
        for source, target in self.ends, self.ends[::-1]:
            arguments = source.device, target.device, round_trip_s / 2, BYTES_PER_SECOND
            self.relays.append(multiprocessing.Process(target=SLOW_LINE["relay"], args=arguments, daemon=True))
            self.relays[-1].start()

    def cut(self):
        """Packets then vanish without an error."""
        while self.relays:
            self.relays[-1].kill()
            self.relays.pop().join()

    def sent_bytes(self):
        return sum(end.sent_bytes() for end in self.ends)
