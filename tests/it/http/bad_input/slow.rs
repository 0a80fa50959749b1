//! Clients that begin and do not go on, in every place where one can stop.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::support::bad_input::{Bench, MIB, WellBehaved};
use crate::support::timing::until;
use crate::support::{TIMEOUT, assert_speed, call};

const EACH: usize = 1000;
/// If they connect one by one, a busy machine cuts the first clients before the last are there.
const AT_ONCE: usize = 50;

/// Where a client stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stops {
    /// Connects and says nothing.
    Silent,
    InTheHead,
    InTheBody,
    /// After a first request.
    Between,
    /// Asks for a mebibyte and does not read it.
    Reading,
}

impl Stops {
    /// Those that the node cuts soonest come last, so that all are there at once on a slow machine
    /// too.
    const ALL: [Self; 5] = [
        Self::Between,
        Self::Reading,
        Self::InTheBody,
        Self::InTheHead,
        Self::Silent,
    ];

    fn begins(self, token: &str) -> String {
        let authorization = format!("host: localhost\r\nauthorization: Bearer {token}\r\n");
        match self {
            Self::Silent => String::new(),
            Self::InTheHead => "PUT /v1/kv/l/slow HTTP/1.1\r\nho".to_owned(),
            Self::InTheBody => {
                format!(
                    "PUT /v1/kv/l/slow HTTP/1.1\r\n{authorization}content-length: 1000000\r\n\r\nbegins"
                )
            }
            Self::Between => "GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n".to_owned(),
            Self::Reading => format!("GET /v1/kv/good/large HTTP/1.1\r\n{authorization}\r\n"),
        }
    }
}

/// A client with a small window, so that little fits between it and the node.
async fn connect(bench: &Bench) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    socket
        .connect(bench.address.parse().unwrap())
        .await
        .unwrap()
}

/// Sockets that the process that serves has open now.
pub async fn connections(bench: &Bench) -> usize {
    let files = std::fs::read_dir(format!("/proc/{}/fd", bench.worker().await)).unwrap();
    let sockets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    sockets
        .filter(|link| link.to_string_lossy().starts_with("socket:"))
        .count()
}

/// One slow client: begins, then a byte every ten seconds, until it is cut. Returns how long it was
/// let be.
async fn dawdle(mut stream: TcpStream, stops: Stops, begins: String) -> Duration {
    let began = Instant::now();
    stream.write_all(begins.as_bytes()).await.unwrap();
    let trickles = [Stops::InTheHead, Stops::InTheBody].contains(&stops);
    if stops == Stops::Reading {
        // Never reads: only an end that the kernel reports is noticed.
        while stream
            .ready(tokio::io::Interest::ERROR)
            .await
            .is_ok_and(|ready| !ready.is_error())
        {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        return began.elapsed();
    }
    let mut answer = [0; 4096];
    let mut next_byte = tokio::time::interval_at(
        tokio::time::Instant::now() + Duration::from_secs(9),
        Duration::from_secs(9),
    );
    loop {
        tokio::select! {
            read = stream.read(&mut answer) => {
                if read.is_err() || read.is_ok_and(|len| len == 0) {
                    return began.elapsed();
                }
            }
            _ = next_byte.tick(), if trickles => {
                let _cut = stream.write_all(b"x").await;
            }
        }
    }
}

pub async fn slow_clients(bench: &Bench) {
    ringfort::base::open_files::raise_limit().unwrap();
    assert_eq!(
        call(
            &bench.client,
            "PUT",
            "/v1/kv/good/large",
            &[],
            vec![7; MIB as usize]
        )
        .await
        .status,
        200
    );
    bench
        .unharmed("slow clients", async |bench| {
            let mut slow = Vec::new();
            let began = Instant::now();
            let attack = async {
                for number in (0..EACH * Stops::ALL.len()).step_by(AT_ONCE) {
                    let stops = Stops::ALL[number / EACH];
                    for stream in join_all((0..AT_ONCE).map(|_| connect(bench))).await {
                        slow.push((
                            stops,
                            tokio::spawn(dawdle(stream, stops, stops.begins(&bench.token))),
                        ));
                    }
                    // The node's timeouts begin when it accepts a client, so none may wait long in
                    // the kernel's queue.
                    call(&bench.client, "GET", "/healthz", &[], "").await;
                }
                eprintln!(
                    "slow clients: {} slow clients after {:.1} s",
                    slow.len(),
                    began.elapsed().as_secs_f32()
                );
                until("they are there", async || {
                    connections(bench).await > EACH * 4
                })
                .await;
                tokio::time::sleep(Duration::from_secs(25)).await;
            };
            WellBehaved::during(bench, attack)
                .await
                .check("slow clients, 5,000 slow clients");
            eprintln!(
                "slow clients: resident {} MiB at the end",
                bench.resident().await / MIB
            );
            // Silent, in the head and in the body: cut after at most twenty seconds, whatever
            // trickles.
            for (stops, client) in slow {
                if [Stops::Silent, Stops::InTheHead, Stops::InTheBody].contains(&stops) {
                    let closed = tokio::time::timeout(TIMEOUT, client).await;
                    let lasted = closed
                        .unwrap_or_else(|_| panic!("a client that stops {stops:?} is still there"))
                        .unwrap();
                    assert_speed(
                        lasted < Duration::from_secs(25),
                        format!("{stops:?} for {lasted:?}"),
                    );
                } else {
                    client.abort();
                }
            }
        })
        .await;
}

/// More readers of exports than a runtime has threads, none of which reads.
pub async fn stalled_exports(bench: &Bench) {
    const READERS: usize = 600;
    ringfort::base::open_files::raise_limit().unwrap();
    for number in 0..8 {
        let path = format!("/v1/kv/good/export{number}");
        assert_eq!(
            call(&bench.client, "PUT", &path, &[], vec![number; MIB as usize])
                .await
                .status,
            200
        );
    }
    bench
        .unharmed("stalled exports", async |bench| {
            let ask = format!(
                "GET /v1/buckets/good/export HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\n\r\n",
                bench.token
            );
            let mut readers = Vec::new();
            for _ in 0..READERS {
                let mut reader = connect(bench).await;
                reader.write_all(ask.as_bytes()).await.unwrap();
                readers.push(reader);
            }
            // All of them have begun to be answered, or were refused.
            for reader in &readers {
                reader.readable().await.unwrap();
            }
            let began = Instant::now();
            let listed = call(&bench.client, "GET", "/v1/kv/l", &[], "");
            let listed = tokio::time::timeout(TIMEOUT, listed).await.expect("a list is answered");
            assert_eq!(listed.status, 200);
            assert_speed(began.elapsed() < Duration::from_secs(5), format!("the list took {:?}", began.elapsed()));

            // The exports still hold their slots, so the list did not wait for them to time out.
            let refused = call(&bench.client, "GET", "/v1/buckets/l/export", &[], "").await;
            assert_eq!(refused.problem(), (503, "busy".to_owned()));
            drop(readers);
            until("exports are possible again", async || {
                call(&bench.client, "GET", "/v1/buckets/l/export", &[], "").await.status == 200
            })
            .await;
        })
        .await;
}
