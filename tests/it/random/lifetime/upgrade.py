"""Signs the new binary as a release, and takes the site there and back through the API."""
import subprocess
from pathlib import Path

from nodes import parse
from overlap.threads import ensure

BUILD_RELEASE = Path(__file__).parents[4] / "installer/build-release"


class Upgrade:
    def __init__(self, site, binary):
        self.site = site
        directory = Path(site.directory)
        subprocess.run(["zipsign", "gen-key", "release.key", "release.pub"], cwd=directory, check=True)
        subprocess.run([BUILD_RELEASE, binary, "release.key", "release"], cwd=directory, check=True,
                       stdout=subprocess.DEVNULL)

        self.file = next(directory.glob("release/*.tar.gz"))
        self.old, self.new = version_of(site.binary), version_of(binary)

    def update(self):
        self.site.nodes[0].ask("POST", "/v1/update", self.file.read_bytes(), expect=(202,))
        self.await_release(self.new)

    def roll_back(self):
        self.site.nodes[0].ask("POST", "/v1/update/rollback")
        self.await_release(self.old)

    def raise_level(self):
        node = self.site.nodes[0]
        before = parse(node.ask("POST", "/v1/update/finish").body)["level"]
        after = parse(node.ask("POST", "/v1/update/raise", retry=(409, 503, 504)).body)["level"]
        ensure("progress", after > before, f"the format level stays at {before}")

    def await_release(self, release):
        def has_arrived(node):
            status, body, _ = node.send("GET", "/v1/update")
            if status != 200:
                return False

            view = parse(body)
            state = (view["update"] or {}).get("state")
            ensure("progress", state != "stopped", f"the update to {release} has stopped: {view}")
            return view["release"] == release and state in ("complete", "finished")

        self.site.wait(f"the change to {release}", lambda: all(map(has_arrived, self.site.nodes)), minutes=60)


def version_of(binary):
    return subprocess.check_output([binary, "--version"], text=True).split()[1]
