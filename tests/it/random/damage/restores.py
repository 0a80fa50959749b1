"""The procedures of docs/operation/backup.md."""
import subprocess
import time

from damage.admin import BAD_DATA
from damage.buckets import Reminders
from nodes import require
from overlap.threads import ensure


def all_machines_lost(round):
    round.fill(round.rng.choice([1, 3]))
    variant = ["whole-restore", "encrypted-restore", "interrupted-restore", "held-restore"][round.turn % 4]
    options = ["--key", set_backup_key(round)] if variant == "encrypted-restore" else []
    options += ["--hold-app", "--without", "meters"] if variant == "held-restore" else []

    backup, token = round.make_backup(), round.site.token
    round.workload.write(share=0.1)
    for machine in round.site.machines:
        machine.wipe()

    round.begin(variant)
    round.found(round.rng.choice([1, 3]))
    site, node = round.site, round.site.machines[0]
    refuse_damaged_backup(round, backup, options)
    if variant != "interrupted-restore" or interrupt_restore(round, backup):
        site.command("restore", backup.file, *options)

    round.model = backup.model.snapshot()
    if variant == "held-restore":
        round.model.empty("meters")
        site.command("app", "start")

    round.begin("promote")
    round.host.wait_for("answer", lambda: require("restored_copy" in site.alarms(), "the restored site is not a copy"))
    node.command("promote")

    if variant == "encrypted-restore":
        site.command("config", "unset", "backup_key")
    site.use_token(token)
    site.await_rest()


def set_backup_key(round):
    file = f"{round.host.directory}/backup.key"
    subprocess.run(["age-keygen", "-o", file], check=True, capture_output=True)
    round.site.command("config", "set", "backup_key", subprocess.check_output(["age-keygen", "-y", file], text=True).strip())
    return file


def refuse_damaged_backup(round, backup, options):
    with open(backup.file, "rb") as stream:
        content = bytearray(stream.read())

    # The first bytes of gzip, such as its time, have no checksum.
    offset = 10 + int(round.rng.random() * (len(content) - 20))
    if round.rng.random() < 0.5:
        content[offset] ^= 0x10
    else:
        del content[offset:]
    with open(f"{backup.file}.damaged", "wb") as stream:
        stream.write(content)

    round.begin("damaged-backup")
    node = round.site.machines[0]
    node.command("restore", f"{backup.file}.damaged", *options, expect=BAD_DATA)
    ensure("answer", not node.get("/v1/buckets")["buckets"], "a damaged backup has created buckets")


def interrupt_restore(round, backup):
    """Kills the machine once the restore has created a bucket. Returns whether that was before its end."""
    node = round.site.machines[0]
    words = [node.binary, "restore", backup.file]
    with subprocess.Popen(words, env=node.environment | {"RINGFORT_DATA": node.data}, stdin=subprocess.DEVNULL,
                          stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as restore:
        while restore.poll() is None and not node.get("/v1/buckets")["buckets"]:
            time.sleep(0.002)
        node.kill()
        restore.kill()

    round.site.start(node)
    round.site.await_rest()
    return restore.returncode != 0


def bucket_lost(round):
    """Somebody overwrites or removes a bucket."""
    round.fill(round.rng.choice([1, 1, 3]))
    round.backup = round.make_backup()

    for bucket in round.rng.sample(list(round.model.buckets.values()), 3):
        round.workload.write([bucket], share=1)
        if round.rng.random() < 0.5 and not isinstance(bucket, Reminders):
            round.site.command("bucket", "rm", bucket.name)
        restore_in_place(round, bucket.name)

    round.begin("restore-beside")
    round.site.command("restore", round.backup.file, "--bucket", "meters", "--as", "meters-before")
    meters = round.model.buckets["meters"]
    rows = round.site.machines[0].get("/v1/kv/meters-before?limit=1000&values=true")["keys"]
    found = {row["key"]: meters.decode(200, row["value"]) for row in rows}
    ensure("lost", found == round.backup.model.values(meters), "`meters-before` differs from the backup of `meters`")


def restore_in_place(round, name):
    round.begin("restore-in-place", name)
    round.site.command("restore", round.backup.file, "--bucket", name, "--replace")
    round.model.restore_bucket(round.backup.model, name)
