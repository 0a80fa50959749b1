"""Backups, and restores of an older moment: whole into a new machine, or one bucket into a running site."""
import copy
import os
import shutil
import subprocess
import threading
import time
from datetime import datetime

import s3_mock
from buckets import NAMES
from nodes import eventually, require
from world import AFTER_RESTORE, AFTER_STEP, BEFORE_RESTORE, TRAITS, Site, step

TRAITS["backup-keys"] = "encrypted backups; they need age-keygen"
TRAITS["s3"] = "backups that are uploaded to S3"
TRAITS["increments"] = "the office's increments, and restores to a time"


class Backup:
    def __init__(self, site, file):
        self.site, self.file, self.notes = site, file, copy.deepcopy(site.notes)
        self.buckets = [bucket.restored(site, bucket.name) for bucket in site.buckets.values()]
        self.key_file = self.notes["backup_key"].get("file")

    def restore(self, node, *more, expect=0):
        self.restore_without_key(node, *(["--key", self.key_file] if self.key_file else []), *more, expect=expect)

    def restore_without_key(self, node, *more, expect=0):
        node.command("restore", self.file, *more, expect=expect)

    def __str__(self):
        return f"the last backup of the {self.site}"


class Moment(Backup):
    """A time that the office's increments have saved."""

    def __init__(self, world):
        node, now = world.via(world.office), time.time()

        def saved_span():
            spans = [it for it in node.get("/v1/restore-points")["spans"] if it["of_this_cluster"]]
            spans = [it for it in spans if datetime.fromisoformat(it["until"]).timestamp() > now]
            require(spans, "the office saves no increment")
            return spans[0]

        self.span, self.directory = eventually(saved_span), chains_directory(world)
        super().__init__(world.office, None)
        world.counts["(moments)"] += 1

    def restore_without_key(self, node, *more, expect=0):
        is_elsewhere = node not in self.site.nodes
        if is_elsewhere:
            node.command("config", "set", "backup_dir", self.directory)
        node.command("restore", "--at", self.span["until"], "--cluster", self.span["cluster"], *more, expect=expect)
        if is_elsewhere:
            node.command("config", "unset", "backup_dir")


def chains_directory(world):
    return f"{world.directory}/chains"


@AFTER_STEP.append
def begin_increments(world):
    """The plant keeps its default backups."""
    if world.number == 1 and world.has("increments"):
        os.mkdir(chains_directory(world))
        for setting in ("backup_increments", "2s"), ("backup_dir", chains_directory(world)):
            world.via(world.office).command("config", "set", *setting)


def backups(world):
    return list(world.notes["backups"].values())


def bring_back(world, site, saved, name):
    site.buckets[name] = saved.restored(site, name)
    world.check_bucket(site.buckets[name])


def upload(world, node, file):
    with s3_mock.Server() as s3:
        threading.Thread(target=s3.serve_forever, daemon=True).start()
        for key, value in ("url", f"http://127.0.0.1:{s3.server_port}/b"), ("access_key", "k"), ("secret", "0123456789-not-real"):
            node.ask("PUT", f"/v1/settings/backup_s3_{key}", {"value": value})
        eventually(lambda: require(s3.completed, "no backup was uploaded"))
        node.command("config", "unset", "backup_s3_url")
        s3.shutdown()

    with open(file, "wb") as stream:
        stream.write(s3.objects[s3.completed[0]])
    world.counts["(backups in S3)"] += 1


@step(2, lambda world: [site for site in [world.office, *world.sites] if site.buckets])
def backup(world, site):
    world.cross()
    if world.has("increments") and site is world.office and world.number % 4 == 3:
        world.notes["backups"][site.name] = Moment(world)
        return

    file = f"{world.directory}/{site}.backup.gz"
    if world.has("s3") and world.number % 3 == 0:
        upload(world, world.via(site), file)
    else:
        world.via(site).command("backup", file)
    saved = world.notes["backups"][site.name] = Backup(site, file)
    with open(file, "rb") as stream:
        head = stream.read(20)
    require(head.startswith(b"age-encryption.org" if saved.key_file else b"\x1f\x8b"), f"{saved} begins with {head}")
    world.counts["(encrypted backups)"] += bool(saved.key_file)


@AFTER_STEP.append
def change_backup_key(world):
    """Each key is new, so a backup opens only with the one that was set at its time."""
    if not world.has("backup-keys") or world.random.random() < 0.9:
        return
    site, file = world.random.choice(world.sites), f"{world.directory}/backup-{world.number}.key"
    if site.notes["backup_key"].pop("file", None) and world.random.random() < 0.5:
        words = "unset", "backup_key"
    else:
        subprocess.run(["age-keygen", "-o", file], check=True, capture_output=True)
        words = "set", "backup_key", subprocess.check_output(["age-keygen", "-y", file], text=True).strip()
        site.notes["backup_key"]["file"] = file
    world.say(f"{words[0]} backup_key of the {site}")
    world.via(site).command("config", *words)


@step(1, backups)
def restore_all(world, saved):
    node = world.node("spare", world.spare_ports)
    node.start()
    for prepare in BEFORE_RESTORE:
        prepare(world, node, saved)
    if saved.key_file:
        saved.restore_without_key(node, expect=65)
    if world.number % 2:
        saved.restore(node, "--promote")
    else:
        saved.restore(node)
        node.token = saved.site.nodes[0].token
        require(node.get("/v1/status")["restored_copy"], "the restored cluster is no copy")
        node.command("promote")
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
    node = world.via(site)
    saved.restore(node, "--bucket", bucket.name, "--as", name)
    if saved.key_file:
        site.notes["backup_key"].setdefault("file", saved.key_file)
    if world.number % 2:
        # A restore in place removes a later key.
        if bucket.kind != "register":
            node.ask("PUT", f"/v1/{'files' if bucket.kind == 'file' else 'kv'}/{name}/stray", {"field": 1})
        saved.restore(node, "--bucket", bucket.name, "--as", name, "--replace")
        world.counts["(restores in place)"] += 1
    site.agree()
    bring_back(world, site, bucket, name)
