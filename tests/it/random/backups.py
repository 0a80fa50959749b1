"""Backups, and restores of an older moment: whole into a new machine, or one bucket into a running site."""
import copy
import shutil

from buckets import NAMES
from world import AFTER_RESTORE, BEFORE_RESTORE, Site, step


class Backup:
    def __init__(self, site, file):
        self.site, self.file, self.notes = site, file, copy.deepcopy(site.notes)
        self.buckets = [bucket.restored(site, bucket.name) for bucket in site.buckets.values()]

    def __str__(self):
        return f"the last backup of the {self.site}"


def backups(world):
    return list(world.notes["backups"].values())


def bring_back(world, site, saved, name):
    site.buckets[name] = saved.restored(site, name)
    world.check_bucket(site.buckets[name])


@step(2, lambda world: [site for site in [world.office, *world.sites] if site.buckets])
def backup(world, site):
    world.cross()
    file = f"{world.directory}/{site}.backup.gz"
    world.via(site).command("backup", file)
    world.notes["backups"][site.name] = Backup(site, file)


@step(1, backups)
def restore_all(world, saved):
    node = world.node("spare", world.spare_ports)
    node.start()
    for prepare in BEFORE_RESTORE:
        prepare(world, node, saved)
    node.command("restore", saved.file)
    node.token, restored = saved.site.nodes[0].token, Site("spare", [node])
    for bucket in saved.buckets:
        bring_back(world, restored, bucket, bucket.name)
    for check in AFTER_RESTORE:
        check(world, restored, saved.site, saved.notes)
    node.kill()
    shutil.rmtree(node.data)


def free_names(site):
    return [name for name in [*NAMES, "before"] if name not in site.buckets]


@step(1.5, lambda world: backups(world) if all(map(free_names, world.sites)) else [])
def restore_bucket(world, saved):
    bucket, site = world.random.choice(saved.buckets), world.random.choice([saved.site, *world.sites])
    name = world.random.choice([bucket.name] * 3 * (bucket.name in free_names(site)) + free_names(site))
    world.say(f"{bucket} as {site}/{name}")
    world.via(site).command("restore", saved.file, "--bucket", bucket.name, "--as", name)
    site.agree()
    bring_back(world, site, bucket, name)
