//! The manual's examples, with clients and a proxy that others wrote.

use std::process::Command;

use crate::support::ended;
use crate::support::manual::run_manual;
use crate::support::servers::Proxy;
use crate::support::watch::{MANUAL, example, lone_node};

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
    let python = tools
        .arg(concat!(env!("CARGO_TARGET_TMPDIR"), "/python"))
        .output()
        .unwrap();
    assert!(python.status.success(), "{python:?}");
    let url = node.url().await;
    let token = node
        .token("service", &["device:read", "device:write"])
        .await;
    let proxy = Proxy::start(dir.path(), &url).await;
    for url in [&url, &proxy.url] {
        let mut command = Command::new(String::from_utf8_lossy(&python.stdout).trim());
        command.args([
            "-c",
            &format!("{}{USE_THE_CACHE}", example("python")),
            url,
            &token,
        ]);
        let ran = ended(command);
        assert_eq!(ran.code, 0, "{ran:?}");
        eprint!("{url}: {}", ran.out);
    }
}
