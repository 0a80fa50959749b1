"""The Merkle trees that writes keep up must agree between the owners, whatever the steps have done."""
from nodes import eventually, require
from world import AT_END


def check(node) -> None:
    report = node.get("/v1/convergence")
    require(report["digest"] and not report["differing"], f"{node.name} differs in {report['differing']} partitions")
    require(not report.get("scrub", {}).get("last_mismatch"), f"the scrub of {node.name} has found a mismatch")


@AT_END.append
def copies_are_equal(world) -> None:
    for site in world.sites:
        for node in site.up():
            eventually(lambda: check(node))
