//! Large downloads by other people's programs while a machine dies, and many slow ones.
//! `tests/run --long files` raises the sizes.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;

use crate::support::cluster::Cluster;
use crate::support::files::{self, FILE, MIB, get, noise, put, start};
use crate::support::metrics::metric;
use crate::support::timing::{poll_fast, setting};
use crate::support::{self, BINARY, call, eventually};

/// Watches the memory of a node's worker, without the pages of its program.
struct Memory {
    pid: u64,
    before_mib: u64,
    peak_mib: u64,
}

impl Memory {
    async fn of(client: &Client) -> Self {
        let pid = get(client, "/v1/status").await.json()["worker_pid"]
            .as_u64()
            .unwrap();
        let before_mib = Self::read(pid).unwrap();
        Self {
            pid,
            before_mib,
            peak_mib: before_mib,
        }
    }

    /// A node that starts scans its data, which fills its block cache whether or not anybody
    /// downloads.
    async fn after_start(client: &Client) -> Self {
        eventually("steady memory", async || {
            let mut memory = Self::of(client).await;
            sleep(Duration::from_secs(3)).await;
            (memory.growth_mib() == 0).then_some(memory)
        })
        .await
    }

    /// `None` once the process is dead.
    fn read(pid: u64) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        Some(
            status
                .split_once("RssAnon:")?
                .1
                .split_whitespace()
                .next()?
                .parse::<u64>()
                .ok()?
                / 1024,
        )
    }

    fn growth_mib(&mut self) -> u64 {
        self.peak_mib = self.peak_mib.max(Self::read(self.pid).unwrap_or(0));
        self.peak_mib - self.before_mib
    }
}

fn shell(cluster: &Cluster, dir: &Path, script: &str) -> Command {
    let mut command = Command::new("bash");
    command
        .args(["-ec", script])
        .current_dir(dir)
        .env("no_proxy", "127.0.0.1")
        .env("BINARY", BINARY);
    command
        .env("RINGFORT_TOKEN", cluster.token())
        .env("RINGFORT_URL", &cluster.urls()[0]);
    command.envs(
        ["A", "B", "C"]
            .into_iter()
            .zip(cluster.urls().into_iter().map(|url| url + FILE)),
    );
    command.env("AUTH", format!("Authorization: Bearer {}", cluster.token()));
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_aria2_and_the_command_get_the_whole_file_although_their_machine_is_killed() {
    let mib = setting("RINGFORT_FILE_MIB", 32);
    let mut cluster = Cluster::start(3).await;
    let dir = cluster.dir.path().to_owned();
    cluster.bucket("firmware", json!({ "kind": "file" })).await;
    let upload =
        format!("head -c {mib}M /dev/urandom > image; $BINARY file put firmware a.img image");
    assert!(shell(&cluster, &dir, &upload).status().unwrap().success());
    // Otherwise a node would still copy or replay the upload while its memory is measured.
    for node in 0..3 {
        files::until_chunks(
            &cluster.client(node),
            &ringfort_base::units::size(mib * MIB as u64),
        )
        .await;
    }
    for node in 0..3 {
        let is_in_tables = async || {
            metric(&cluster.client(node), "ringfort_index_bytes").await >= mib * MIB as u64
        };
        eventually("the index has the file", async || {
            is_in_tables().await.then_some(())
        })
        .await;
    }
    // New processes have no cached downloads, and no memory left from the upload to use again.
    for node in 0..3 {
        cluster.signal(node, Signal::KILL);
        cluster.start_again(node);
        cluster.ready(node).await;
    }
    let mut memory =
        join_all((0..3).map(async |node| Memory::after_start(&cluster.client(node)).await)).await;
    // `held` passes 1 MiB on, and the rest after the kill.
    let script = format!(
        r#"held() {{ head -c 1M; until [ -e killed ]; do sleep 0.1; done; cat; }}
        (curl -fsS -H "$AUTH" "$A" | held > by-curl; ! cmp -s image by-curl && curl -fsS -H "$AUTH" -C - -o by-curl "$B") & curl=$!
        $BINARY file get firmware a.img - | held > by-command &
        aria2c -q --no-conf --header "$AUTH" -s3 -k1M --uri-selector inorder --max-download-limit {}M -o by-aria2 "$A" "$B" "$C"
        wait $curl; wait
        for copy in by-curl by-aria2 by-command; do cmp image $copy; done"#,
        mib / 8
    );
    let mut downloads = shell(&cluster, &dir, &script).spawn().unwrap();
    let first = cluster.client(0);
    poll_fast("all three download", async || {
        memory[0].growth_mib();
        let is_under_way =
            metric(&first, "ringfort_file_read_bytes_total").await >= mib * MIB as u64 / 8;
        (is_under_way && metric(&first, "ringfort_file_downloads_open").await >= 3).then_some(())
    })
    .await;
    cluster.signal(0, Signal::KILL);
    fs::write(dir.join("killed"), "").unwrap();
    eventually("curl has resumed", async || {
        memory.iter_mut().for_each(|node| _ = node.growth_mib());
        (fs::metadata(dir.join("by-curl")).unwrap().len() == mib * MIB as u64).then_some(())
    })
    .await;
    cluster.start_again(0);
    cluster.ready(0).await;
    // It is compared with what it had before the downloads.
    memory.push(Memory {
        pid: Memory::of(&first).await.pid,
        ..memory[0]
    });
    while downloads.try_wait().unwrap().is_none() {
        memory.iter_mut().for_each(|node| _ = node.growth_mib());
        sleep(Duration::from_millis(10)).await;
    }
    assert!(downloads.wait().unwrap().success());
    let growth: Vec<_> = memory
        .iter_mut()
        .map(|node| (node.before_mib, node.growth_mib()))
        .collect();
    println!(
        "{mib} MiB; MiB before and growth of the three nodes and the restarted one: {growth:?}"
    );
    assert!(growth.iter().all(|(_, mib)| *mib <= 64), "{growth:?}");
}

#[tokio::test]
async fn curl_gets_the_refusal_of_a_large_upload_over_http2() {
    let cluster = Cluster::start(1).await;
    let script = r#"head -c 8M /dev/zero > image
        for _ in 1 2 3 4 5; do curl -sS --http2-prior-knowledge -H "$AUTH" -T image "$A" | grep -q no_such_bucket; done
        curl -sS --http2-prior-knowledge -H "$AUTH" -F image=@image "$A" | grep -q no_such_method
        curl -sS --http2-prior-knowledge -H "$AUTH" -T image "$RINGFORT_URL/v1/documents/tariff" | grep -q too_large
        curl -sS --http2-prior-knowledge -T image "$A" | grep -q unauthorized"#;
    assert!(
        shell(&cluster, cluster.dir.path(), script)
            .status()
            .unwrap()
            .success()
    );
}

/// Reads the head of a download through a small window, as on a bad line.
async fn begin_slowly(address: &str, token: &str) -> BufReader<TcpStream> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(16 * 1024).unwrap();
    let mut stream = BufReader::new(socket.connect(address.parse().unwrap()).await.unwrap());
    let request =
        format!("GET {FILE} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = String::new();
    while stream.read_line(&mut head).await.unwrap() > 2 {}
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_hundred_slow_devices_all_finish_while_key_requests_go_on() {
    let (_dir, node) = start().await;
    let owner = node.owner();
    let bytes = noise(usize::try_from(setting("RINGFORT_SLOW_KIB", 512)).unwrap() * 1024);
    put(&owner, FILE, &bytes).await;
    call(&owner, "PUT", "/v1/buckets/values", &[], "{}").await;
    let url = node.url().await;
    let token = node
        .token("devices", &["device:read", "device:write"])
        .await;
    let device = support::client(&url, Some(&token));
    let mut memory = Memory::of(&owner).await;
    let streams =
        join_all((0..500).map(|_| begin_slowly(url.trim_start_matches("http://"), &token))).await;
    assert_eq!(metric(&owner, "ringfort_file_downloads_open").await, 500);
    let downloads = tokio::spawn(join_all(streams.into_iter().map(|mut stream| {
        let bytes = bytes.clone();
        async move {
            let mut piece = vec![0; 16 * 1024];
            for expected in bytes.chunks(piece.len()) {
                stream.read_exact(&mut piece).await.unwrap();
                assert!(piece == expected);
                sleep(Duration::from_millis(200)).await;
            }
        }
    })));
    let mut times = Vec::new();
    while !downloads.is_finished() {
        let began = Instant::now();
        assert_eq!(
            call(&device, "PUT", "/v1/kv/values/a", &[], "1")
                .await
                .status,
            200
        );
        assert_eq!(get(&device, "/v1/kv/values/a").await.status, 200);
        times.push(began.elapsed());
        memory.growth_mib();
        sleep(Duration::from_millis(10)).await;
    }
    downloads.await.unwrap();
    times.sort();
    let at = |percent| times[times.len() * percent / 100];
    println!(
        "{} writes with a read: median {:?}, p99 {:?}; {} MiB more",
        times.len(),
        at(50),
        at(99),
        memory.growth_mib()
    );
}
