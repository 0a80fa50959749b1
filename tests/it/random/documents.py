"""Documents get versions and are removed. The ETag is the version, so it must rise for ever."""
from devices import DOCUMENTS, let_fleet_read
from nodes import eventually, parse, require
from world import AFTER_RESTORE, TRAITS, step

TRAITS["versions"] = "the check that the versions of a document rise"


def check(site, name, version, body):
    for node in site.up():
        answer = node.ask("GET", f"/v1/documents/{name}", expect=(200, 404))
        read, saved = (answer.headers["ETag"], answer.body), (f'"{version}"', body)
        is_right = read == saved if body else answer.status == 404 and parse(answer.body)["code"] == "no_version"
        require(is_right, f"document {name} through {node.name} is {read}, not {body and saved}")


def add_version(world, site, name, earlier):
    body = b"cents: %d\n" % world.random.getrandbits(32)
    answer = world.via(site).ask("PUT", f"/v1/documents/{name}", body, {"Content-Type": "text/plain"})
    version = int(answer.headers["ETag"].strip('"'))
    require(version > earlier or not world.has("versions"), f"document {name} gets version {version} after {earlier}")
    return version, body


@step(3, lambda world: world.sites)
def change_document(world, site):
    name, documents = world.random.choice(DOCUMENTS), site.notes["documents"]
    version, body = documents.get(name, (0, None))
    if body and world.random.random() < 0.3:
        world.via(site).ask("DELETE", f"/v1/documents/{name}", if_done=(404,))
        documents[name] = version, None
    else:
        documents[name] = add_version(world, site, name, version)
    eventually(lambda: check(site, name, *documents[name]))
    let_fleet_read(site, name, documents[name][0])


@AFTER_RESTORE.append
def versions_go_on(world, restored, site, saved):
    """Also above those that were given after the backup."""
    for name, (version, body) in saved["documents"].items():
        check(restored, name, version, body)
    for name, (version, _) in site.notes["documents"].items():
        restored.notes["documents"][name] = add_version(world, restored, name, version)
