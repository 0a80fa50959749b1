//! The manual's examples, with clients and a proxy that others wrote.

use std::path::Path;
use std::process::{Child, Command};

use super::lone_node;
use crate::cluster::free_ports;
use crate::documents::run_manual;
use crate::support::{ended, eventually, spawn_logged};

const MANUAL: &str = include_str!("../../../docs/guides/watch.md");

pub fn example(language: &str) -> &'static str {
    MANUAL.split(&format!("```{language}\n")).nth(1).and_then(|rest| rest.split("```").next()).unwrap()
}

/// nginx with `proxy_pass` and its defaults.
pub struct Proxy {
    pub url: String,
    nginx: Child,
}

impl Proxy {
    pub async fn start(dir: &Path, to: &str) -> Self {
        let address = format!("127.0.0.1:{}", free_ports(1));
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};"))
            .concat();
        let server = format!("server {{ listen {address}; location / {{ proxy_pass {to}; }} }}");
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths} {server} }}"
        );
        std::fs::write(dir.join("nginx.conf"), config).unwrap();
        let mut command = Command::new("/usr/sbin/nginx");
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir);
        let nginx = spawn_logged(command, &dir.join("nginx.log"));
        let proxy = Self { url: format!("http://{address}"), nginx };
        eventually("nginx", async || std::net::TcpStream::connect(&address).ok()).await;
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ended = self.nginx.kill().and_then(|()| self.nginx.wait());
    }
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let (_dir, node, _) = lone_node().await;
    let out = run_manual(MANUAL, &node).await;
    for expected in [
        r#"{"interval":60}{"interval":10}reset"#,
        r#"changed "meter-8" "on""#,
        r#"deleted "meter-7""#,
        "room-7/019b5710-3c00",
    ] {
        assert!(out.contains(expected), "{expected} in {out}");
    }
}

/// A proxy that held events back would never pass on so few bytes.
const USE_THE_CACHE: &str = r#"
import sys
client = httpx.Client(base_url=sys.argv[1], headers={"Authorization": "Bearer " + sys.argv[2]}, trust_env=False)
computed = []
cache = Cache(client, "b", lambda key: computed.append(key) or client.get("/v1/kv/b/" + key).text)
threading.Thread(target=cache.follow, daemon=True).start()
def until(holds):
    began = time.monotonic()
    while not holds():
        assert time.monotonic() - began < 30
        time.sleep(0.001)
    return time.monotonic() - began
until(lambda: cache.following)
waits = []
for price in "12345":
    cache.get("k")
    client.put("/v1/kv/b/k", content=price).raise_for_status()
    waits.append(until(lambda: cache.get("k") == price))
before = len(computed)
assert {cache.get("k") for _ in range(100)} == {"5"} and len(computed) <= before + 1
print(f"the slowest of five changes took {max(waits) * 1000:.0f} ms")
"#;

#[tokio::test]
async fn the_caching_program_follows_directly_and_through_nginx() {
    let (dir, node, _) = lone_node().await;
    let mut tools = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/python-tools"));
    let python = tools.arg(concat!(env!("CARGO_TARGET_TMPDIR"), "/python")).output().unwrap();
    assert!(python.status.success(), "{python:?}");
    let url = node.url().await;
    let token = node.token("service", &["device:read", "device:write"]).await;
    let proxy = Proxy::start(dir.path(), &url).await;
    for url in [&url, &proxy.url] {
        let mut command = Command::new(String::from_utf8_lossy(&python.stdout).trim());
        command.args(["-c", &format!("{}{USE_THE_CACHE}", example("python")), url, &token]);
        let ran = ended(command);
        assert_eq!(ran.code, 0, "{ran:?}");
        eprint!("{url}: {}", ran.out);
    }
}
