"""The Merkle trees that writes keep up must agree between the owners, whatever the steps have done."""
import time

from nodes import eventually, require
from world import AT_END


def check(node, began: float) -> None:
    report = node.get("/v1/convergence")
    ages = [other["same_s"] for partition in report["partitions"] for other in partition["others"]]
    is_compared = all(age is not None and age <= time.monotonic() - began for age in ages)
    require(is_compared, f"{node.name} has not found all its partitions equal since the last step")
    require(report["digest"] and not report["differing"], f"{node.name} differs in {report['differing']} partitions")
    require(not report.get("scrub", {}).get("last_mismatch"), f"the scrub of {node.name} has found a mismatch")


@AT_END.append
def copies_are_equal(world) -> None:
    began = time.monotonic()
    for site in world.sites:
        for node in site.up():
            eventually(lambda: check(node, began))
