"""Scenarios of three machines: the procedures of docs/operation/cluster.md."""
import os
import re
import shutil

from damage import disk
from damage.admin import BAD_DATA
from damage.buckets import Bucket
from damage.traffic import Traffic
from nodes import require
from overlap.threads import ensure


def heal(round, victim, needs_admin=False):
    """The machine must become whole without an admin, and no request may fail at the others."""
    round.admin.must_heal_alone = not needs_admin
    traffic = Traffic(round.model, round.site.others(victim))

    with traffic.running():
        round.admin.restore_service()
        unreadable = round.checks.readable_values(traffic.machines[0])
        ensure("availability", not unreadable, f"an intact machine cannot read {len(unreadable)} keys")

    round.log("a day passes")
    round.host.let_days_pass(1)
    with traffic.running():
        round.admin.await_scrub()
        if round.state == "running":
            # Its journals are read only at a start.
            victim.stop()
            round.admin.restore_service()

    if not needs_admin:
        round.begin("self-healing")


def one_damaged(round):
    kinds = round.choose_kinds()
    state = round.choose_state(kinds)
    round.fill(3, kinds)
    victim, behind, _ = round.rng.sample(round.site.machines, 3)

    # Then the victim has one of only two copies, and hints for the third.
    if "hints" in kinds or round.rng.random() < 0.3:
        behind.stop()
        round.workload.write(share=0.1)
        if "hints" in kinds and state != "running":
            round.bring_into(victim, state)
        behind.launch()
        round.site.await_ready(behind)
        if victim.process:
            round.site.await_rest()

    if victim.process:
        round.bring_into(victim, state)
    round.damage(victim, kinds, has_peers=True)

    # Without its control state and the copy of that, a machine does not know its peers.
    control_kinds = {kind for kind in kinds if kind.startswith("control")}
    heal(round, victim, needs_admin=len(control_kinds) > 1 and "control-copy" in control_kinds)


def journal_removed(round):
    """Few random rounds remove a file that is open."""
    round.fill(3)
    victim = round.rng.choice(round.site.machines)

    round.bring_into(victim, "running")
    if round.turn % 2:
        round.begin("delete", "journal")
        shutil.rmtree(f"{victim.data}/journal")
    for path in disk.files(victim.data, "journal-segment"):
        round.begin("delete", path)
        os.remove(f"{victim.data}/{path}")

    round.host.wait_for("heal", lambda: require_alarm(victim, "files_gone"))
    round.begin("files-gone")
    heal(round, victim)


def two_damaged(round):
    """The third machine has everything, so nothing may be lost."""
    kinds = [round.rng.choice(disk.DATA_KINDS + ["table-list", "journal-superblock", "index-directory"]) for _ in range(2)]
    round.fill(3)
    round.site.await_equal_copies()

    for victim, kind in zip(round.rng.sample(round.site.machines, 2), kinds):
        round.bring_into(victim, round.rng.choice(["stopped", "killed"]))
        round.damage(victim, [kind], has_peers=True)

    round.admin.interrupts_doctor = round.rng.random() < 0.3
    round.repair()


def damaged_while_one_is_down(round):
    """The damaged machine must go on serving its intact keys, because the cluster cannot do without it."""
    round.fill(3)
    round.site.await_equal_copies()
    victim, absent, intact = round.rng.sample(round.site.machines, 3)

    absent.stop()
    round.bring_into(victim, "running")
    damage = disk.Disk(victim.data, f"{victim.data}.older").damage(round.rng, "table", "flip", True, has_peers=True)
    round.begin("flip", damage.path)
    round.host.let_days_pass(1)

    # There is no alarm if its journal still has all that the damage has cost.
    def require_scrubbed():
        has_alarm = victim.name in round.site.alarms().get("scrub_failed", ())
        require(has_alarm or round.admin.has_scrubbed(victim), "the scrub has not met the damage")

    round.host.wait_for("heal", require_scrubbed)
    round.begin("serve-with-damage")
    round.checks.readable_values(intact)

    round.admin.must_heal_alone = True
    round.admin.restore_service()
    round.admin.await_scrub()


def one_snapshot(round):
    round.fill(3)
    victim = round.rng.choice(round.site.machines)

    round.bring_into(victim, "killed")
    round.begin("one-from-snapshot", victim.name)
    disk.put_back_directory(f"{victim.data}.older", victim.data)
    heal(round, victim)


def two_snapshots(round):
    """Two machines come back from snapshots. In half of the rounds they make a history of their own before the third
    returns. Then the new bucket of one history may be lost, but no value may reach another bucket."""
    round.fill(3)
    round.site.await_equal_copies()
    *restored, third = round.rng.sample(round.site.machines, 3)
    round.stop_all(lambda machine: disk.copy_directory(machine.data, f"{machine.data}.snapshot"))

    write_late(round, Bucket("salaries"))
    round.site.await_equal_copies()

    # A kill could cost it its last second of knowledge about the others, and nothing would show that they went back.
    third.stop()
    for machine in restored:
        machine.kill()
        disk.put_back_directory(f"{machine.data}.snapshot", machine.data)
    round.begin("two-from-snapshots")

    if round.turn % 2 == 0:
        round.begin("second-history")
        round.site.start(*restored)
        notices = Bucket("notices")
        round.workload.create(notices)
        round.workload.write([notices])

        round.losses.allow_definitions({"salaries", "notices"})

    round.repair()
    ensure("implausible", round.counts["create-again"] < 2, "the buckets of both histories are gone")


def write_late(round, new_bucket):
    round.workload.create(new_bucket)
    round.workload.write(share=0.2)


def two_gone(round):
    round.fill(3)
    round.site.await_equal_copies()
    site, (survivor, *gone) = round.site, round.rng.sample(round.site.machines, 3)

    # These reach only the two machines that are about to be lost.
    round.bring_into(survivor, round.rng.choice(["stopped", "killed"]))
    serial = round.model.serial
    write_late(round, Bucket("salaries"))
    round.losses.allow_keys(round.model.written_since(serial))
    round.losses.allow_definitions({"salaries"})

    for machine in gone:
        machine.kill()
    site.machines = [survivor]
    ensure("answer", round.admin.recover_control(survivor), "`recover control` refuses the only survivor")
    round.host.wait_for("start", lambda: survivor.try_command("status"))

    round.begin("remove-with-loss")
    for machine in gone:
        site.command("remove", machine.name, "--accept-loss")
    round.losses.report_unnamed()
    site.await_rest()
    round.close_losses()

    # The new machines would cover up a survivor that cannot start again.
    round.stop_all()
    for _ in gone:
        site.add()
    site.await_rest()

    round.begin("lost-machine-returns")
    gone[0].launch()
    round.host.wait_for("answer", lambda: require_alarm(gone[0], "removed"))
    gone[0].kill()


def require_alarm(machine, code):
    codes = [alarm["code"] for alarm in machine.document("status")["alarms"]]
    require(code in codes, f"{machine.name} has the alarms {codes}, and not {code}")


def take_out(round):
    """A machine is wiped, or is retired while it runs, and a new one takes its place."""
    round.fill(3)
    site, victim = round.site, round.rng.choice(round.site.machines)
    procedure = ["replace-wiped", "remove-wiped", "replace-running", "leave"][round.turn % 4]
    round.begin(procedure, victim.name)

    is_wiped = procedure.endswith("wiped")
    if is_wiped:
        victim.wipe()
    else:
        site.command("drain", victim.name, "--reason", "a new disk", "--for", "1h")
        round.workload.write(share=0.1)
        site.command("undrain", victim.name)
    site.machines.remove(victim)

    with Traffic(round.model, list(site.machines)).running():
        if procedure.startswith("replace"):
            line = when_allowed(round, "replace", victim.name, *["--gone-for-good"] * is_wiped)
            site.add(re.search(r"--join (\S+)", line)[1])
        elif is_wiped:
            when_allowed(round, "remove", victim.name, "--gone-for-good")
            site.add()
        else:
            site.add()
            when_allowed(round, "leave", victim.name)
        site.await_rest()
    victim.kill()


def when_allowed(round, *words):
    """The cluster refuses a removal until it has noticed that the machine is down."""
    return round.host.wait_for("answer", lambda: round.site.machines[0].try_command(*words))


def moved(round):
    """All machines get addresses that none of them had, and somebody starts an image of one of them."""
    round.fill(3)
    site, (first, *others) = round.site, round.site.machines

    round.begin("members-find")
    for machine in site.machines:
        machine.stop()
        machine.peer_port = next(round.host.ports)

    image = site.create()
    disk.copy_directory(first.data, image.data)
    for machine in site.machines:
        machine.launch()
    when_allowed(round, "members", "find", *(f"127.0.0.1:{machine.peer_port}" for machine in others))
    site.await_rest()

    # The image finds its original through the addresses in the invite.
    def require_new_address():
        member, = (it for it in others[0].get("/v1/members")["members"] if it["name"] == first.name)
        require(f"127.0.0.1:{first.peer_port}" in member["addresses"], f"{first.name} has not announced its address")

    round.host.wait_for("answer", require_new_address)
    round.begin("image")
    image.launch("--join", others[0].invite())
    round.host.wait_for("answer", lambda: require(image.exit_status() is not None, "an image of a member runs"))
    ensure("answer", image.exit_status() == BAD_DATA, f"an image of a member exits with {image.exit_status()}")


def full_disk(round):
    """A reserve above the disk's size needs no file system of its own, and so no root."""
    round.fill(3 if round.turn % 2 else 1)
    round.begin("full-disk")
    round.stop_all(lambda machine: machine.configure('disk_reserve = "900000GiB"'))

    node = round.site.machines[0]
    node.ask("PUT", "/v1/kv/meters/refused", {}, expect=(507,))
    round.verify()

    for machine in round.site.machines:
        machine.configure("")
        machine.command("config", "reload")
    round.stop_all()
