"""The backups that machines make by themselves, five minutes after their start, amid whatever steps are running."""
import shutil

from nodes import require
from world import AT_END


@AT_END.append
def default_backups_keep_to_their_share_and_restore(world):
    for node in [node for site in world.sites for node in site.nodes]:
        listed = node.get("/v1/backups")
        require(listed["coverage"]["state"] != "missing", f"{node.name} says that {listed['coverage']['text']}")

        (machine,) = [it for it in listed["machines"] if it["machine"] == node.name]
        space = machine["default_space"]
        require(not space or space["bytes"] <= space["bytes_max"], f"the backups of {node.name} take {space}")
        if machine["mode"] != "default":
            continue

        # The model knows neither the moment of such a backup nor its key. The restore checks the whole file.
        for backup in [it for it in machine["backups"] if not it["name"].endswith(".age")]:
            spare = world.node("spare", world.spare_ports)
            spare.start()
            spare.command("restore", f"{node.data}/default-backups/{backup['name']}", "--without-app")
            spare.kill()
            shutil.rmtree(spare.data)
            world.counts["(default backups)"] += 1
