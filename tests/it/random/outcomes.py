"""After any run, each machine compares the outcomes of all, and they include what was just asked."""
from nodes import eventually, require
from world import AT_END


def fail_a_fetch(world):
    for site in world.sites:
        world.via(site).ask("GET", "/v1/documents/unheard-of", expect=(404,))


AT_END.insert(0, fail_a_fetch)  # it takes up to 10 s to show, and the other checks use that time


@AT_END.append
def outcomes_are_counted(world):
    def check(node):
        outcomes = node.ask("GET", "/v1/outcomes")
        require(b'"unanswered":[]' in outcomes.body, f"{node.name} lacks the outcomes of a machine")
        require(b"a document that does not exist" in outcomes.body, f"{node.name} does not show a failed fetch")
        require(b"unheard-of" not in outcomes.body, f"{node.name} quotes a request")
        verdict = node.get("/v1/verdict")
        require("not known" not in verdict["text"], f"{node.name} has no verdict: {verdict['text']}")

    for site in world.sites:
        for node in site.up():
            eventually(lambda: check(node))
