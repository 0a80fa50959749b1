//! Clients that compete for a few keys of the bucket `h` through all nodes, and record what they
//! asked and were told.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use hyper::Method;
use parking_lot::Mutex;
use ringfort::cli::client::{Client, Connection};
use ringfort::net::client::full_body;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::support::strong::checker::{Answer, Condition, Entry, Held, Operation};
use crate::support::wire::{Random, code};
use crate::support::{Reply, eventually};

/// Each crew has one hot key at a time.
const CREWS: usize = 3;
/// The checker's time doubles with each operation that overlaps the others. These three numbers
/// bound it.
const CLIENTS_OF_A_CREW: usize = 5;
const OPERATIONS_OF_A_HOT_KEY: usize = 150;
const UNKNOWN_OF_A_KEY: usize = 4;
/// Above the time after which a node without a majority answers.
const GIVES_UP_AFTER: Duration = Duration::from_millis(2500);

#[derive(Default)]
pub struct KeyLog {
    pub path: String,
    pub entries: Vec<Entry>,
    /// Values with their ETags, in the order in which clients learnt them.
    seen: Vec<(u64, String)>,
}

impl KeyLog {
    fn takes_writes(&self) -> bool {
        self.entries
            .iter()
            .filter(|entry| entry.is_unknown())
            .count()
            < UNKNOWN_OF_A_KEY
    }
}

type SharedLog = Arc<Mutex<KeyLog>>;

#[derive(Default)]
pub struct Recording {
    /// The path of the bucket, or of an app that acts like one.
    base: &'static str,
    pub nodes: Mutex<Vec<Client>>,
    /// Requests by their result.
    pub counts: Mutex<BTreeMap<String, u64>>,
    /// Operations with a definite answer.
    completed: AtomicU64,
    /// Of each crew; the last one is hot.
    keys: [Mutex<Vec<SharedLog>>; CREWS],
    ticks: AtomicU64,
    stops: AtomicBool,
}

impl Recording {
    fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::SeqCst)
    }

    fn count(&self, what: impl Into<String>) {
        *self.counts.lock().entry(what.into()).or_default() += 1;
    }

    pub fn completed(&self) -> u64 {
        self.completed.load(Ordering::SeqCst)
    }

    /// Mostly the hot key. Older ones show what faults, moves and purges have done to them since.
    fn key_for(&self, crew: usize, random: &mut Random) -> SharedLog {
        let mut keys = self.keys[crew].lock();
        let is_hot =
            |log: &KeyLog| log.entries.len() < OPERATIONS_OF_A_HOT_KEY && log.takes_writes();
        if !keys.last().is_some_and(|last| is_hot(&last.lock())) {
            let path = format!("{}/{crew}-{}", self.base, keys.len());
            keys.push(Arc::new(Mutex::new(KeyLog {
                path,
                ..KeyLog::default()
            })));
        }
        let at = if random.below(5) == 0 {
            random.below(keys.len() as u64) as usize
        } else {
            keys.len() - 1
        };
        Arc::clone(&keys[at])
    }

    pub fn logs(&self) -> Vec<SharedLog> {
        self.keys
            .iter()
            .flat_map(|keys| keys.lock().clone())
            .collect()
    }
}

enum Sent {
    Answered(Reply),
    NoEffect,
    Unknown,
}

struct Device {
    recording: Arc<Recording>,
    crew: usize,
    /// Most clients stay with one node. Otherwise all would soon wait for a frozen one, and nothing
    /// would happen meanwhile.
    home: Option<usize>,
    random: Random,
    connections: BTreeMap<usize, Connection>,
}

impl Device {
    fn new(recording: &Arc<Recording>, number: usize) -> Self {
        let random = Random(0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(number as u64 + 1));
        let crew = number % CREWS;
        let place = number / CREWS;
        let home = (place > 0).then_some(place + crew);
        Self {
            recording: Arc::clone(recording),
            crew,
            home,
            random,
            connections: BTreeMap::new(),
        }
    }

    async fn exchange(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> Result<Reply, &'static str> {
        let nodes = self.recording.nodes.lock().clone();
        let node = self.home.unwrap_or_else(|| self.random.draw() as usize) % nodes.len();
        let mut connection = match self.connections.remove(&node) {
            Some(connection) => connection,
            None => nodes[node].open().await.map_err(|_refused| "not sent")?,
        };
        let mut answer = connection
            .send(method, path, headers, full_body(body))
            .await
            .map_err(|_broke| "broken")?;
        let mut body = Vec::new();
        while let Some(piece) = answer.read_chunk().await.map_err(|_broke| "broken")? {
            body.extend_from_slice(&piece);
        }
        if answer.header("connection") != Some("close") {
            self.connections.insert(node, connection);
        }
        Ok(Reply {
            status: answer.head.status.as_u16(),
            headers: answer.head.headers.clone(),
            body,
        })
    }

    /// Asks once.
    async fn send(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> Sent {
        let exchange = timeout(
            GIVES_UP_AFTER,
            self.exchange(method.clone(), path, headers, body),
        );
        let (result, sent) = match exchange.await.unwrap_or(Err("timeout")) {
            Ok(reply) => (
                format!("{} {}", reply.status, code(&reply.body)),
                match reply.status {
                    200 | 412 => Sent::Answered(reply),
                    404 if code(&reply.body) == "no_such_key" => Sent::Answered(reply),
                    // A read that shows siblings is left out, so that such a bucket is judged by
                    // its order alone.
                    300 | 429 | 503 => Sent::NoEffect,
                    504 => Sent::Unknown,
                    _ => panic!("{method} {path}: {reply:?}"),
                },
            ),
            Err(why) => (
                why.to_owned(),
                if why == "not sent" {
                    Sent::NoEffect
                } else {
                    Sent::Unknown
                },
            ),
        };
        self.recording.count(format!("{method} {}", result.trim()));
        if !matches!(sent, Sent::Answered(_)) {
            sleep(Duration::from_millis(50)).await;
        }
        sent
    }

    fn note(&self, log: &SharedLog, began: u64, operation: Operation, seen: Option<(u64, &str)>) {
        let entry = Entry {
            began,
            ended: self.recording.tick(),
            operation,
        };
        self.recording
            .completed
            .fetch_add(u64::from(!entry.is_unknown()), Ordering::SeqCst);
        let mut log = log.lock();
        log.entries.push(entry);
        log.seen
            .extend(seen.map(|(value, etag)| (value, etag.to_owned())));
    }

    async fn read(&mut self, log: &SharedLog) -> Option<()> {
        let path = log.lock().path.clone();
        let began = self.recording.tick();
        let Sent::Answered(reply) = self.send(Method::GET, &path, &[], String::new()).await else {
            return None;
        };
        let held: Held = (reply.status == 200).then(|| reply.text().parse().unwrap());
        self.note(
            log,
            began,
            Operation::Read(held),
            held.zip(reply.header("etag")),
        );
        Some(())
    }

    async fn write(&mut self, log: &SharedLog) {
        let (path, seen) = {
            let log = log.lock();
            (
                log.path.clone(),
                log.seen
                    .iter()
                    .rev()
                    .nth(usize::from(self.random.below(5) == 0))
                    .cloned(),
            )
        };
        let began = self.recording.tick();
        let new: Held = (self.random.below(4) != 0).then_some(began);
        let (condition, mut headers) = match (self.random.below(4), &seen) {
            (0 | 1, Some((value, etag))) => (
                Condition::Matches(*value),
                vec![("if-match", etag.as_str())],
            ),
            (0..=2, _) if new.is_some() => (Condition::Absent, vec![("if-none-match", "*")]),
            _ => (Condition::None, Vec::new()),
        };
        // Only one crew repeats its writes, because a key that remembers an `Idempotency-Key` is
        // not purged.
        let name = began.to_string();
        let repeats = self.crew == 0;
        headers.extend(repeats.then_some(("idempotency-key", name.as_str())));
        let (method, body) = new.map_or((Method::DELETE, String::new()), |value| {
            (Method::PUT, value.to_string())
        });
        let mut answer = None;
        for _ in 0..if repeats { 3 } else { 1 } {
            match self
                .send(method.clone(), &path, &headers, body.clone())
                .await
            {
                Sent::Answered(reply) if reply.status == 200 => {
                    let done = Operation::Write(new, condition, Answer::Done);
                    return self.note(log, began, done, new.zip(reply.header("etag")));
                }
                Sent::Answered(reply) => {
                    assert_eq!(reply.status, 412, "{reply:?}");
                    // An earlier try may still be on its way, and the key may become absent again.
                    if answer.is_none() || condition != Condition::Absent {
                        answer = Some(Answer::ConditionFailed);
                    }
                    break;
                }
                Sent::Unknown => {
                    answer = Some(Answer::Unknown);
                    // The repeat goes to another node.
                    self.home = self.home.map(|home| home + usize::from(repeats));
                }
                Sent::NoEffect => {}
            }
        }
        if let Some(answer) = answer {
            self.note(log, began, Operation::Write(new, condition, answer), None);
        }
    }

    async fn work(mut self) {
        while !self.recording.stops.load(Ordering::SeqCst) {
            let log = self.recording.key_for(self.crew, &mut self.random);
            if self.random.below(3) == 0 || !log.lock().takes_writes() {
                self.read(&log).await;
            } else {
                self.write(&log).await;
            }
        }
    }
}

pub struct Recorder {
    pub recording: Arc<Recording>,
    devices: Vec<JoinHandle<()>>,
}

impl Recorder {
    pub fn begin(base: &'static str, nodes: Vec<Client>) -> Self {
        let recording = Arc::new(Recording {
            base,
            nodes: Mutex::new(nodes),
            ..Recording::default()
        });
        let devices = (0..CREWS * CLIENTS_OF_A_CREW)
            .map(|number| tokio::spawn(Device::new(&recording, number).work()));
        Self {
            devices: devices.collect(),
            recording,
        }
    }

    /// Waits for so many more completed operations.
    pub async fn after(&self, operations: u64) {
        let wanted = self.recording.completed() + operations;
        eventually("completed operations", async || {
            (self.recording.completed() >= wanted).then_some(())
        })
        .await;
    }

    pub async fn end(self) -> Arc<Recording> {
        self.recording.stops.store(true, Ordering::SeqCst);
        for device in self.devices {
            device.await.unwrap();
        }
        self.recording
    }
}

/// Adds a last read to the history of every key.
pub async fn read_all(recording: &Arc<Recording>) {
    let mut reader = Device::new(recording, 0);
    for log in recording.logs() {
        eventually("a last read", async || reader.read(&log).await).await;
    }
}
