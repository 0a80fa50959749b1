//! Outgoing calls through a real Squid, from a machine that has neither a route to the servers nor
//! DNS.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use ringfort::base::codec;
use serde_json::{Value, json};

use crate::support::access::write_certificates;
use crate::support::api::{ask, get};
use crate::support::bundle::unpacked;
use crate::support::machines::Machines;
use crate::support::manual::{code_blocks, shell};
use crate::support::servers::Daemon;
use crate::support::settings::set;
use crate::support::{Node, call, eventually, spawn_logged};

const MANUAL: &str = include_str!("../../../docs/operation/outgoing-calls.md");
const TOKEN: &str = "opens-the-gate-of-the-erp";
const PLANT: usize = 1;
const PROXY: usize = 2;
const OUTSIDE: usize = 3;

/// The manual's login, from `openssl passwd -apr1 tall@ships`.
const USERS: &str = "plant:$apr1$ringfort$wLZeI2khBr/CXz/a0LE5B0\n";

/// The rules for ports are Debian's, without the safe ports of other protocols.
const SQUID: &str = "
acl SSL_ports port 443
acl Safe_ports port 80 443 1025-65535
http_access deny !Safe_ports
http_access deny CONNECT !SSL_ports
auth_param basic program /usr/lib/squid/basic_ncsa_auth DIR/users
acl known proxy_auth REQUIRED
http_access allow known
http_access deny all
http_port 3128
hosts_file DIR/hosts
dns_nameservers 127.0.0.1
visible_hostname proxy.example
pid_filename none
access_log none
cache_log /dev/null
pinger_enable off
";

/// Answers every request with a small table, and prints it as a line of JSON.
const SERVERS: &str = r#"
import http.server, json, os, ssl, threading

class Handler(http.server.BaseHTTPRequestHandler):
    def answer(self):
        seen = {name.lower(): value for name, value in self.headers.items()}
        seen.update(path=self.path, body=self.rfile.read(int(seen.get("content-length", 0))).decode(), peer=self.client_address[0])
        os.write(1, json.dumps(seen).encode() + b"\n")
        body = b"icao,city\nEDDF,Frankfurt\n" if self.command == "GET" else b""
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
    do_GET = do_HEAD = do_POST = answer
    def log_message(*_): pass

class Server(http.server.ThreadingHTTPServer):
    # The usual one looks its own name up.
    def server_bind(self): self.socket.bind(self.server_address)
    def handle_error(*_): pass

plain, secure = Server(("", 80), Handler), Server(("", 443), Handler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("server.pem", "server.key")
secure.socket = tls.wrap_socket(secure.socket, server_side=True, do_handshake_on_connect=False)
threading.Thread(target=plain.serve_forever).start()
print("ready", flush=True)
secure.serve_forever()
"#;

/// The plant reaches only the proxy. The office and the web servers are outside.
struct Network {
    plant: Node,
    office: Node,
    _daemons: [Daemon; 2],
    machines: Machines,
    dir: tempfile::TempDir,
}

impl Network {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let machines = Machines::apart(3);
        write_certificates(dir.path(), "site", "erp.example");
        // Squid gives up root.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let rules = code_blocks(MANUAL, "squid").concat()
            + &SQUID.replace("DIR", dir.path().to_str().unwrap());
        let hosts = machines.address(OUTSIDE) + " erp.example data.example office.example\n";
        for (name, text) in [
            ("squid.conf", &*rules),
            ("hosts", &*hosts),
            ("users", USERS),
            ("erp.token", TOKEN),
        ] {
            fs::write(path(name), text).unwrap();
            fs::set_permissions(path(name), fs::Permissions::from_mode(0o644)).unwrap();
        }
        let spawn = |machine, words: &[&str], log| {
            let mut command = Command::new("ip");
            command
                .args(["netns", "exec", &machines.space(machine)])
                .args(words)
                .current_dir(dir.path());
            Daemon(spawn_logged(command, &path(log)))
        };
        // A killed Squid leaves its shared memory behind, so it gets a mount that ends with it.
        let squid = "mount -t tmpfs none /dev/shm && exec /usr/sbin/squid -N -d 1 -f squid.conf";
        let daemons = [
            spawn(PROXY, &["sh", "-c", squid], "squid.log"),
            spawn(OUTSIDE, &["python3", "-c", SERVERS], "web.log"),
        ];
        let node = async |machine, name, listen| {
            let in_front = ["ip", "netns", "exec", &machines.space(machine)];
            Node::start_saying(&path(name), &in_front, &["--listen", listen]).await
        };
        let plant = node(PLANT, "plant", "http://127.0.0.1:7480").await;
        let office = node(OUTSIDE, "office", "https://0.0.0.0:7480").await;
        for (log, ready) in [("squid.log", "Accepting HTTP"), ("web.log", "ready")] {
            eventually(log, async || {
                fs::read_to_string(path(log))
                    .unwrap()
                    .contains(ready)
                    .then_some(())
            })
            .await;
        }
        let network = Self {
            plant,
            office,
            _daemons: daemons,
            machines,
            dir,
        };
        network.block_route("add");
        network
    }

    fn block_route(&self, verb: &str) {
        let space = self.machines.space(PLANT);
        self.run(&format!(
            "ip -n {space} route {verb} unreachable {}",
            self.machines.address(OUTSIDE)
        ));
    }

    /// Without DNS the plant knows the proxy only by its address.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        shell(
            &self.plant,
            &script.replace("proxy.example", &self.machines.address(PROXY)),
            0,
        )
    }

    #[track_caller]
    fn test_fails(&self, words: &[&str]) -> String {
        let said = shell(&self.plant, "ringfort config test calls", 3);
        assert!(
            words.iter().all(|word| said.contains(word)),
            "{words:?}: {said}"
        );
        said
    }

    /// The first request to this path that a web server got.
    fn seen(&self, path: &str) -> Option<Value> {
        let log = fs::read_to_string(self.dir.path().join("web.log")).unwrap();
        log.lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .find(|it| it["path"] == path)
    }

    /// Points the sink at this place, and returns its first request there.
    async fn move_sink(&self, origin: &str, path: &str, options: &str) -> Value {
        self.run(&format!(
            "ringfort sink create erp --bucket orders --to {origin}{path} {options}"
        ));
        // The first change may still go to the old place.
        eventually(path, async || {
            self.run("ringfort kv put orders moved 1");
            self.seen(path)
        })
        .await
    }
}

fn the_test_names_each_obstacle(network: &Network) {
    let outside = network.machines.address(OUTSIDE);
    network.run(&format!(
        "ringfort config set may_call erp.example:443,{outside}:80"
    ));
    network.test_fails(&[
        "erp.example cannot be resolved",
        &format!("{outside}:80: No route to host"),
    ]);

    network.run("ringfort config set call_proxy http://plant:mistyped@proxy.example:3128");
    let said = network.test_fails(&["check the login in `call_proxy`"]);
    assert!(
        said.matches("answers 407").count() == 2,
        "HTTPS and HTTP: {said}"
    );
    assert!(!said.contains("mistyped"), "HTTPS and HTTP: {said}");

    network.run("echo http://plant:tall%40ships@proxy.example:3128 > url; ringfort config set call_proxy --file url");
    network.run("ringfort config set may_call erp.example:443,erp.example:8443");
    network.test_fails(&[
        "UnknownIssuer",
        "`call_ca`",
        "answers 403; its rules must allow CONNECT",
    ]);
}

async fn jobs_work(network: &Network) {
    let guide = include_str!("../../../docs/guides/sinks.md");
    network.run("ringfort bucket create orders; ringfort kv put orders 4711 7");
    network.run(
        guide
            .lines()
            .find(|line| line.ends_with("--authorization-file erp.token"))
            .unwrap(),
    );
    network.run("ringfort source create stations --from http://data.example/stations.csv --bucket stations --key icao --every 1h");
    network
        .run("ringfort task create nightly --cron '0 2 * * *' --call https://erp.example/nightly");
    network.run("ringfort task run nightly");
    for path in ["/in", "/stations.csv", "/nightly"] {
        let request = eventually(path, async || network.seen(path)).await;
        assert_eq!(request["peer"], network.machines.address(PROXY));
        assert_eq!(request["proxy-authorization"], Value::Null);
        assert_eq!(
            request["authorization"],
            json!((path == "/in").then(|| format!("Bearer {TOKEN}")))
        );
    }
    assert!(
        network.seen("/in").unwrap()["body"]
            .as_str()
            .unwrap()
            .contains("\"4711\"")
    );
    arrives(&network.plant, "kv/stations/EDDF").await;
    let owner = network.plant.owner();
    eventually("an idle sink", async || {
        (get(&owner, "sinks/erp").await["state"] == "idle").then_some(())
    })
    .await;
}

async fn arrives(node: &Node, path: &str) {
    eventually(path, async || {
        (ask(&node.owner(), "GET", path, Value::Null).await.status == 200).then_some(())
    })
    .await;
}

async fn the_site_link_works(network: &Network) {
    let invite = "ringfort bucket create prices; ringfort kv put prices office 1
                  ringfort site invite --bucket prices --address https://office.example:7480 > line";
    shell(&network.office, invite, 0);
    network.run(". ./line; ringfort kv put prices plant 2");
    arrives(&network.plant, "kv/prices/office").await;
    arrives(&network.office, "kv/prices/plant").await;
    assert_eq!(
        network
            .run("ringfort config test calls")
            .matches("(through ")
            .count(),
        3
    );
}

fn contacts_are_listed(network: &Network) {
    let listed = network.run(code_blocks(MANUAL, "sh")[1]);
    let proxy = network.machines.address(PROXY) + ":3128";
    let through = format!("through {proxy}");
    for row in [
        ["erp.example:443", &through, "sink `erp`"],
        ["erp.example:443", &through, "task `nightly`"],
        ["data.example:80", &through, "source `stations`"],
        ["office.example:7480", &through, "the second site"],
        [&proxy, "direct", "the proxy for outgoing calls"],
    ] {
        assert!(
            listed
                .lines()
                .any(|line| row.iter().all(|cell| line.contains(cell))),
            "{row:?}: {listed}"
        );
    }
}

async fn no_secret_shows(network: &Network) {
    let mut places = unpacked(&network.plant, json!({})).await.1;
    let paths = "/v1/settings /v1/config /v1/contacts /v1/status /v1/audit /v1/sinks /v1/sinks/erp /metrics \
                 /settings/connections /settings/contacts /sinks/erp";
    for path in paths.split(' ') {
        let reply = call(&network.plant.owner(), "GET", path, &[], "").await;
        assert_eq!(reply.status, 200, "{path}: {reply:?}");
        places.push((path.to_owned(), reply.body));
    }
    for script in [
        "ringfort backup - | gunzip",
        "ringfort config get call_proxy",
        "ringfort sink show erp",
        "cat plant.log",
    ] {
        places.push((script.to_owned(), network.run(script).into_bytes()));
    }
    let basic = codec::base64(b"plant:tall@ships");
    for (place, bytes) in places {
        let text = String::from_utf8_lossy(&bytes);
        for secret in [
            "tall%40ships",
            "tall@ships",
            &basic,
            "plant:mistyped",
            TOKEN,
        ] {
            assert!(!text.contains(secret), "{secret} is in {place}");
        }
    }
}

async fn the_authorization_stays_with_its_server(network: &Network) {
    let bearer = format!("Bearer {TOKEN}");
    network.run("echo 'Basic YTpi' > basic");
    for (origin, path, options, sent) in [
        ("https://erp.example", "/same-server", "", Some(&*bearer)),
        ("http://data.example", "/other-server", "", None),
        ("https://erp.example", "/back", "", None),
        (
            "https://erp.example",
            "/whole-value",
            "--authorization-file basic",
            Some("Basic YTpi"),
        ),
        (
            "https://erp.example",
            "/removed",
            "--no-authorization",
            None,
        ),
    ] {
        assert_eq!(
            network.move_sink(origin, path, options).await["authorization"].as_str(),
            sent,
            "{path}"
        );
        assert_eq!(
            get(&network.plant.owner(), "sinks/erp").await["has_authorization"],
            sent.is_some(),
            "{path}"
        );
    }
}

async fn an_exempt_server_is_called_directly(network: &Network) {
    let outside = network.machines.address(OUTSIDE);
    let said = network.run(&format!(
        "ringfort config set may_call erp.example:443,{outside}:80; ringfort config test calls"
    ));
    assert!(
        said.contains("source `stations` needs data.example:80"),
        "{said}"
    );
    network.run(&format!("ringfort config set call_direct {outside}"));
    network.test_fails(&["No route to host"]);
    network.block_route("delete");
    let said = network.run("ringfort config test calls");
    assert!(said.contains(":80 (direct)"), "{said}");
    assert!(said.contains("erp.example:443 (through"), "{said}");
    let request = network
        .move_sink(&format!("http://{outside}"), "/direct", "")
        .await;
    assert_eq!(request["peer"], network.machines.address(PLANT));
    assert_eq!(request["proxy-authorization"], Value::Null);
}

#[tokio::test]
async fn an_admin_sets_the_authorities_but_not_the_proxy() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let admin = node.client("admin", &["admin"]).await;
    for (key, value) in [
        ("call_proxy", "http://proxy.example:3128"),
        ("call_direct", ".site.example"),
    ] {
        let path = format!("settings/{key}");
        assert_eq!(
            ask(&admin, "PUT", &path, json!({ "value": value }))
                .await
                .status,
            403,
            "{key}"
        );
        set(&node, key, value).await;
        assert_eq!(
            ask(&admin, "DELETE", &path, Value::Null).await.status,
            403,
            "{key}"
        );
    }
    write_certificates(dir.path(), "site", "erp.example");
    let pem = fs::read_to_string(dir.path().join("site-ca.pem")).unwrap();
    assert_eq!(
        ask(&admin, "PUT", "settings/call_ca", json!({ "value": pem }))
            .await
            .status,
        200
    );
}

mod root {
    use super::*;

    /// Needs root: it makes network namespaces.
    #[tokio::test]
    async fn without_a_route_or_dns_all_jobs_work_through_squid_and_no_secret_shows() {
        let network = Network::start().await;
        the_test_names_each_obstacle(&network);
        network.run(code_blocks(MANUAL, "sh")[0]);
        jobs_work(&network).await;
        the_site_link_works(&network).await;
        contacts_are_listed(&network);
        no_secret_shows(&network).await;
        the_authorization_stays_with_its_server(&network).await;
        an_exempt_server_is_called_directly(&network).await;
    }
}
