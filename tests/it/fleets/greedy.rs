//! One device uses every route that it may in a tight loop, beside other devices and a gateway.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort::cli::client::Client;
use ringfort::net::client::full_body;
use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::fleets::{definition, device, factory, set_up};
use crate::support::{Node, TIMEOUT, call, send, timing};

const LOOPS: u64 = 150;
/// Rounds of the others that begin after the device was first refused.
const ROUNDS_AT_THE_LIMIT: u32 = 5;
const MIB: u64 = 1 << 20;

/// The disk cannot compress it.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    (0..40_000_u64)
        .flat_map(|at| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()).to_le_bytes())
        .collect()
});

type Request = (
    &'static str,
    String,
    Vec<(&'static str, &'static str)>,
    Vec<u8>,
);

/// Each request names new keys, ids and prefixes where it can.
fn requests(id: &str, number: u64) -> Vec<Request> {
    let json = vec![("content-type", "application/json")];
    let stale = vec![("ringfort-fence", "1"), ("if-match", "*")];
    let large = || [&number.to_le_bytes()[..], &NOISE].concat();
    let plain = |method, path: String| (method, path, Vec::new(), Vec::new());
    let get = json!({ "op": "get", "bucket": "readings", "key": format!("{id}/large") });
    let put =
        json!({ "op": "put", "bucket": "readings", "key": format!("{id}/b{number}"), "value": 1 });
    vec![
        (
            "PUT",
            format!("/v1/kv/readings/{id}/large"),
            Vec::new(),
            large(),
        ),
        (
            "PUT",
            format!("/v1/kv/readings/{id}/{number}"),
            Vec::new(),
            large(),
        ),
        (
            "POST",
            format!("/v1/kv/readings?prefix={id}/"),
            Vec::new(),
            b"1".to_vec(),
        ),
        plain("DELETE", format!("/v1/kv/readings/{id}/d{number}")),
        plain("GET", format!("/v1/kv/readings/{id}/large")),
        plain("GET", format!("/v1/kv/readings?prefix={id}/&values=true")),
        plain(
            "GET",
            format!("/v1/kv/readings/{id}/absent{number}?wait=50s"),
        ),
        plain("GET", format!("/v1/changes/readings?prefix={id}/{number}")),
        plain(
            "GET",
            format!("/v1/changes/readings?prefix={id}/&values=true"),
        ),
        (
            "POST",
            "/v1/batch".to_owned(),
            json.clone(),
            json!({ "ops": [get, put] }).to_string().into_bytes(),
        ),
        (
            "PATCH",
            format!("/v1/kv/records/{id}"),
            json,
            json!({ format!("f{number}"): { "add": 1 } })
                .to_string()
                .into_bytes(),
        ),
        plain("DELETE", format!("/v1/kv/records/{id}")),
        plain(
            "PUT",
            format!("/v1/presence/readings/{id}%2F{number}?ttl=10m"),
        ),
        plain("GET", format!("/v1/presence/readings?prefix={id}/")),
        plain("GET", format!("/v1/cache/readings/{id}/c{number}")),
        plain("GET", format!("/v1/cache/readings/{id}/c")),
        plain("DELETE", format!("/v1/cache/readings/{id}/c{number}")),
        plain(
            "POST",
            format!("/v1/register/devices/{id}?as={number:016x}.3600000.made-up-{number}"),
        ),
        ("PUT", format!("/v1/register/devices/{id}"), stale, large()),
        plain("GET", format!("/v1/register/devices/{id}/state")),
        plain("GET", "/v1/documents/hours".to_owned()),
        plain("GET", format!("/d/readings/{id}/large")),
        plain("GET", "/v1/nodes".to_owned()),
    ]
}

/// Counts the statuses. It holds its latest streams and large answers open, and reads none of them.
async fn keep_asking(device: Client, first: u64, statuses: Arc<Mutex<BTreeMap<u16, u64>>>) {
    let mut unread = std::collections::VecDeque::new();
    for number in (first..).step_by(usize::try_from(LOOPS).unwrap()) {
        let mut all = requests("greedy", number);
        let (method, path, headers, body) =
            all.swap_remove(usize::try_from(number).unwrap() % all.len());
        let sent = device.send(method.parse().unwrap(), &path, &headers, full_body(body));
        // The node may close the connection while a refused body is on its way.
        let Ok(answer) = sent.await else { continue };
        *statuses
            .lock()
            .entry(answer.head.status.as_u16())
            .or_default() += 1;
        unread.push_front(answer);
        unread.truncate(2);
    }
}

/// What an ordinary device and a gateway do. Returns the requests that did not succeed.
async fn round(device: &Client, id: &str, gateway: &Client, life: &mut Value) -> Vec<String> {
    let mut failed = Vec::new();
    let beat = call(
        gateway,
        "PUT",
        "/v1/programs/gateway",
        &[],
        json!({ "life": life, "patience": "1m" }).to_string(),
    )
    .await;
    assert_eq!(beat.status, 200, "{beat:?}");
    *life = beat.json()["life"].take();
    for (caller, method, path, body) in [
        (
            gateway,
            "POST",
            format!("/v1/register/devices/{id}?as={}", life.as_str().unwrap()),
            "",
        ),
        (device, "PUT", format!("/v1/kv/readings/{id}/now"), "1"),
        (
            device,
            "GET",
            format!("/v1/kv/readings?prefix={id}/&values=true"),
            "",
        ),
        (
            device,
            "PATCH",
            format!("/v1/kv/records/{id}"),
            r#"{"n":{"add":1}}"#,
        ),
        (
            device,
            "PUT",
            format!("/v1/presence/readings/{id}%2Fpanel"),
            "",
        ),
        (
            device,
            "GET",
            format!("/v1/changes/readings?prefix={id}/"),
            "",
        ),
        (device, "GET", "/v1/documents/hours".to_owned(), ""),
        (
            gateway,
            "GET",
            "/v1/kv/readings/greedy/large".to_owned(),
            "",
        ),
    ] {
        let status = send(
            caller,
            method.parse().unwrap(),
            &path,
            &[("content-type", "application/json")],
            body,
        )
        .await
        .head
        .status;
        failed.extend((status != 200).then(|| format!("{method} {path}: {status}")));
    }
    let miss = call(
        device,
        "GET",
        &format!("/v1/cache/readings/{id}/result"),
        &[],
        "",
    )
    .await;
    failed.extend(
        miss.header("ringfort-ticket")
            .is_none()
            .then(|| format!("{miss:?}")),
    );
    failed
}

fn bytes_on_disk(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    // A file may go while it is counted.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(facts) if facts.is_dir() => bytes_on_disk(&entry.path()),
        facts => facts.map_or(0, |facts| facts.blocks() * 512),
    };
    entries.map(size).sum()
}

fn memory_mib(pid: &Value) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_in_a_loop_over_all_its_routes_stops_nobody() {
    let seconds = timing::setting("RINGFORT_GREEDY_SECONDS", 6);
    let dir = tempfile::tempdir().unwrap();
    let factory = factory();
    let node = Node::start_with(
        &dir.path().join("data"),
        &[],
        &[("RINGFORT_CONNECTIONS_MAX", "1000")],
    )
    .await;
    let owner = node.owner();
    let routes = json!({ "rules": [{ "path": "/readings/*", "to": "bucket:readings" }] });
    for (path, body) in [
        ("buckets/devices", json!({ "kind": "register" })),
        ("buckets/records", json!({ "kind": "map" })),
        ("documents/hours", json!({ "opens": 8 })),
    ] {
        assert_eq!(
            ask(&owner, "PUT", path, body).await.status / 100,
            2,
            "{path}"
        );
    }
    let own = ["readings/{id}/", "records/{id}", "devices/{id}"];
    let read = [own.as_slice(), &["document:hours"]].concat();
    set_up(
        &node,
        json!({ "keys": definition(&factory)["keys"], "read": read, "write": own }),
    )
    .await;
    assert_eq!(ask(&owner, "PUT", "routes", routes).await.status / 100, 2);
    assert_eq!(
        call(
            &owner,
            "PUT",
            "/v1/kv/readings/greedy/large",
            &[],
            vec![1; 320_000]
        )
        .await
        .status,
        200
    );
    let gateway = node.client("gateway", &["data"]).await;
    let pid = node.status().await["worker_pid"].take();

    let greedy = device(&node, &factory, "greedy").await;
    let statuses = Arc::default();
    let loops: Vec<_> = (0..LOOPS)
        .map(|first| tokio::spawn(keep_asking(greedy.clone(), first, Arc::clone(&statuses))))
        .collect();
    let began = Instant::now();
    let mut life = Value::Null;
    let mut samples = BTreeMap::new();
    let mut rounds = 0;
    let mut rounds_at_the_limit = 0;
    while rounds_at_the_limit < ROUNDS_AT_THE_LIMIT || began.elapsed().as_secs() < seconds {
        let was_refused = statuses.lock().contains_key(&429);
        assert!(
            was_refused || began.elapsed() < TIMEOUT * 2,
            "the device is never refused: {statuses:?}"
        );
        rounds_at_the_limit += u32::from(was_refused);
        rounds += 1;
        let id = format!("m{rounds}");
        assert_eq!(
            round(
                &device(&node, &factory, &id).await,
                &id,
                &gateway,
                &mut life
            )
            .await,
            [""; 0]
        );
        let sixth = began.elapsed().as_secs() * 6 / seconds;
        samples.insert(
            sixth.min(5),
            (memory_mib(&pid), bytes_on_disk(&node.data) / MIB),
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for one in loops {
        one.abort();
        assert!(one.await.unwrap_err().is_cancelled());
    }
    let statuses = statuses.lock();
    eprintln!(
        "{rounds} rounds of others; the device got {statuses:?}; MiB of memory and disk by sixth of the run: {samples:?}"
    );
    assert!(statuses.contains_key(&200), "{statuses:?}");
    assert!(statuses.contains_key(&429), "{statuses:?}");
    // A short run ends before the device has used up its volume.
    if seconds >= 60 {
        let (memory_before, disk_before) = samples[&3];
        let (memory, disk) = samples[&5];
        assert!(memory <= memory_before + 32, "{samples:?}");
        assert!(disk <= disk_before + 8, "{samples:?}");
    }
}
