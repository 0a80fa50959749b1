"""What the admin and the vendor set up before the first client comes."""
import base64
import shutil
from pathlib import Path

import erp
from nodes import HOST, eventually, parse, require

BUCKETS = {"readings": "lww", "settings": "lww", "online": "lww", "prices": "lww", "orders": "lww", "notes": "siblings",
           "totals": "map", "bookings": "strong", "sessions": "register", "commands": "queue", "firmware": "file"}
MANIFEST = """name = "billing"
version = "%s"
objects.Account = { bucket = "accounts" }

[fleets.meters]
read = ["settings/{id}", "commands/{id}", "stations", "firmware", "document:tariff"]
write = ["readings/{id}/", "online/{id}", "commands/{id}", "totals/{id}"]
keys = ["factory.pem"]
"""
CODE = """export const Account = {
  initial: { used: 0 },
  use(me, { amount, note }) {
    me.state = { used: me.state.used + amount, note };
    me.wakeAt ??= me.now + 30_000;
    return me.state.used;
  },
  wake(me) {
    me.state.used = 0;
  },
};

export default {
  async fetch(request, ctx) {
    const { %s: amount, note } = await request.json();
    if (!Number.isInteger(amount)) return new Response(null, { status: 422 });
    return Response.json(await ctx.call("Account", ctx.device.id, "use", { amount, note }));
  },
};
"""


def install(utility):
    utility.cluster, utility.erp = utility.world.found("n", 3), erp.serve(utility)
    utility.planted.keep("token", utility.admin.token)
    for name, kind in BUCKETS.items():
        utility.command("bucket", "create", name, "--kind", kind)
    for name in "quotes", "news":
        utility.command("bucket", "create", name, "--ttl", "1h")
    text = utility.planted.text
    utility.admin.ask("PUT", "/v1/documents/tariff", {"cents": 31, "note": text("document")})
    utility.admin.ask("PUT", f"/v1/files/firmware/{text('key')}.img", text("value") * 8000)
    utility.client("old-laptop")
    create_jobs(utility)
    put_routes(utility, "/stations/*")
    make_key(utility, "factory")
    utility.command("app", "keygen", "vendor.key", "vendor.pub")
    utility.command("config", "set", "update_keys", f"{utility.admin.data}/vendor.pub")
    deploy_app(utility, "1.0.0", "kwh")
    utility.cluster.agree()


def create_jobs(utility):
    admin, text = utility.admin, utility.planted.text
    # `tenant` is not named like a secret, so a filter by name would let it pass.
    url = f"http://{utility.erp}/%s?token={text('URL secret')}&tenant={text('URL query')}"
    secret = utility.planted.keep("sink secret", base64.b64encode(text("sink secret").encode() * 2).decode())
    admin.ask("PUT", "/v1/sinks/erp", {"buckets": ["readings"], "to": url % "in", "secret": f"whsec_{secret}",
                                       "authorization": text("sink authorization")})
    admin.ask("PUT", "/v1/sinks/archive", {"buckets": ["orders"], "to": "pull"})
    admin.ask("PUT", "/v1/sources/stations", {"from": url % "stations.csv", "bucket": "stations", "key": "id",
                                              "every": "20s", "mode": "mirror", "secret": text("source secret")})
    utility.command("task", "create", "invoices", "--every", "20s", "--call", url % "invoices")
    # Calls to loopback are always direct, so this proxy only holds a password.
    utility.command("config", "set", "call_proxy", f"http://plant:{text('URL password')}@{utility.erp}")
    eventually(lambda: require(admin.send("GET", f"/v1/kv/stations/{text('path')}0").status == 200, "no stations"))
    utility.command("index", "create", "stations", "town")


def put_routes(utility, stations):
    rules = [{"path": stations, "to": "bucket:stations"}, {"path": "/*", "to": f"http://{utility.erp}/portal"}]
    utility.admin.ask("PUT", "/v1/routes", {"rules": rules})


def make_key(utility, name):
    utility.command("fleet", "keygen", "--private", f"{name}.key", "--public", f"{name}.pem")
    utility.planted.keep("private key", Path(utility.admin.data, f"{name}.key").read_text().splitlines()[1])


def deploy_app(utility, version, field):
    source = utility.directory / f"app-{version}"
    source.mkdir()
    shutil.copy(f"{utility.admin.data}/factory.pem", source)
    (source / "app.toml").write_text(MANIFEST % version)
    (source / "app.js").write_text(CODE % field)
    utility.command("app", "pack", str(source), "--key", "vendor.key", "--output", f"{source}.tar.gz")
    utility.command("app", "apply", f"{source}.tar.gz")


def link_second_site(utility):
    depot, terms = utility.world.found("depot", 1).nodes[0], {"buckets": ["orders"], "direction": "both"}
    address = f"http://{HOST}:{utility.admin.port}"
    answer = utility.admin.ask("POST", "/v1/site/invite", terms | {"addresses": [address]})
    invite = utility.planted.keep("invite", parse(answer.body)["line"].split()[-1])
    utility.cluster.agree()
    depot.ask("POST", "/v1/site/link", terms | {"invite": invite}, retry=(502, 503, 504))
