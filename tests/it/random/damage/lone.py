"""Scenarios of a machine that has no peers."""
import os

from damage import disk, restores
from nodes import require


def damaged_files(round):
    kinds = round.choose_kinds()
    state = round.choose_state(kinds)
    round.fill(1, kinds)
    machine, = round.site.machines

    round.bring_into(machine, state)
    round.exposure.observe(is_flushed=state == "stopped")
    for damage in round.damage(machine, kinds, has_peers=False):
        round.losses.allow_keys(round.exposure.keys(damage))
        if (buckets := round.exposure.definitions(damage)) is not None:
            round.losses.allow_definitions(buckets)

    # Without the copy, nothing says which ids were issued after a lost entry.
    if "control-copy" in kinds and round.losses.is_control_plausible:
        round.losses.allow_definitions(set(round.model.buckets))
        round.losses.allow_keys(round.model.written_since(0))

    round.admin.interrupts_doctor = round.rng.random() < 0.4
    if state == "running":
        # It may fail reads now, but must serve nothing wrong. Its journals are read only at a start.
        round.checks.readable_values(machine)
        round.admin.restore_service()
        machine.stop()

    lost = round.repair()

    saved = sorted({bucket for bucket, _ in lost} & round.backup.model.buckets.keys())
    if saved and round.rng.random() < 0.3:
        round.verify()
        restores.restore_in_place(round, round.rng.choice(saved))


def damaged_identity(round):
    """Most files of the identity are made again, so few random rounds get as far as a refused start."""
    round.fill(1)
    machine, = round.site.machines

    round.bring_into(machine, "stopped")
    round.begin("cut", "identity/node.json")
    os.truncate(f"{machine.data}/identity/node.json", round.rng.randrange(100))
    round.repair()


def copied_directory(round):
    """The directory of a stopped machine is a backup of that machine."""
    round.fill(1)
    machine, = round.site.machines
    round.stop_all(lambda _: disk.copy_directory(machine.data, f"{machine.data}.copy"))
    saved = round.model.snapshot()

    # The manual says that fences repeat after this.
    round.workload.write([bucket for bucket in round.model.buckets.values() if bucket.kind != "register"])
    machine.kill()

    round.begin("put-directory-back")
    disk.put_back_directory(f"{machine.data}.copy", machine.data)
    for name in saved.buckets:
        round.model.restore_bucket(saved, name)
    round.site.start(machine)


def crash_loop(round):
    round.fill(1)
    machine, = round.site.machines

    round.begin("rescue-console")
    round.host.drill("exit1-always")
    round.host.wait_for("start", lambda: require(machine.is_in_rescue(), "there is no rescue console"))
    machine.command("doctor")

    round.host.drill()
    machine.command("rescue", "--again")
    round.site.await_ready(machine)
