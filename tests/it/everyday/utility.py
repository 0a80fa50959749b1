"""The site of all runs: a utility with a cluster of three, and the threads of its clients."""
import collections
import random
import threading

from nodes import Violation, require
from planted import Planted
from world import World

INTERRUPTED = threading.Event()


def wait(seconds):
    require(not INTERRUPTED.wait(seconds), "the run was interrupted")


class Utility:
    def __init__(self, options, name):
        self.directory, self.seed = options.out / name, options.seed
        self.directory.mkdir(parents=True)
        self.world = World(options.binary, str(self.directory), ())
        self.planted, self.ended, self.lock = Planted(), threading.Event(), threading.Lock()
        self.cluster, self.erp, self.meters = None, None, []
        self.mistakes = set()  # those that the programs make from now on
        self.seen, self.broken = collections.Counter(), set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.ended.set()
        self.world.cleanups.close()
        self.world.end()

    @property
    def admin(self):
        return self.cluster.nodes[0]

    def command(self, *words):
        return self.admin.command(*words).strip()

    def dice(self, name):
        """Each thread has its own, so that a seed does not depend on their order."""
        return random.Random(f"{self.seed} {name}")

    def client(self, name, scopes="device:read,device:write"):
        token = self.command("token", "create", name, "--scope", scopes)
        self.cluster.agree()
        return Client(self, token, self.dice(name).choice(self.cluster.nodes))

    def every(self, seconds, work, name=""):
        """Repeats some work, with pauses of about that length."""
        def repeat():
            dice = self.dice(name + work.__name__)
            pause = dice.uniform(0, min(seconds, 5))
            while not self.ended.wait(pause):
                try:
                    work(dice)
                except (Violation, LookupError, OSError, TypeError, ValueError) as error:
                    # A client that died unnoticed would be a problem that nobody planned.
                    if not self.ended.is_set():
                        self.broken.add(f"the client {work.__name__} broke: {error!r}")
                pause = seconds * dice.uniform(0.7, 1.3)
        threading.Thread(target=repeat, daemon=True).start()

    def count(self, what):
        with self.lock:
            self.seen[what] += 1

    def take_counts(self):
        """What the clients got since the last call. A report's statements can be checked against it."""
        with self.lock:
            seen, self.seen = self.seen, collections.Counter()
        return seen


def in_words(counts):
    return ", ".join(f"{what}: {count}" for what, count in sorted(counts.items()))


class Client:
    def __init__(self, utility, token, node):
        self.utility, self.node, self.token = utility, node, utility.planted.keep("token", token)

    def __call__(self, purpose, method, path, body=None, headers=()):
        answer = self.node.send(method, path, body, {"Authorization": f"Bearer {self.token}", **dict(headers)})
        self.utility.count(f"{purpose} {answer.status}")
        # No problem causes these. A feature that always refuses would look calm, and go untested.
        require(answer.status not in (400, 403, 405), f"{purpose} gets {answer.status}")
        return answer
