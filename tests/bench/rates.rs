//! The rates of objects, strong keys and jobs on three nodes, beside other builds, Redis Streams
//! and the 3 + 3 layout.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::Instant;

use futures_util::future::join_all;
use hyper::Method;
use hyper::body::Bytes;
use serde_json::{Value, json};

use crate::clients::{Http, Redis, VALUE_BYTES};
use crate::objects::{CLIENTS, call_all, deploy, rate_with_finish};
use crate::queues::{self, JOB};
use crate::ringfort::Ringfort;
use crate::scale::until_idle;
use crate::{compare, compare_all, median, peers, setting};

/// As large as the row of an object.
const ROW: &str = r#"{"format":1,"state":{"count":100,"lags":[]}}"#;
const MANY_OBJECTS: usize = 100_000;

#[derive(Clone, Copy, Debug)]
enum Load {
    CallsOf64Objects,
    CallsOfOneObject,
    CallsOfManyObjectsInTurn,
    CompareAndSet,
    /// Of the keys that [`Self::CompareAndSet`] has written.
    StrongReads,
    FirstStrongWrites,
    Writes,
    /// Of the keys that [`Self::Writes`] has written.
    Reads,
    UngroupedJobs,
    JobsIn1000Groups,
    JobsOfOwnGroup,
}

struct Subject {
    name: String,
    cluster: Ringfort,
    /// Continues across rounds, so that each round has other keys.
    requests: Cell<usize>,
    /// Whether the build can report a job and take the next in one request.
    has_next: bool,
    /// The receipt that each client holds.
    receipts: Vec<RefCell<Option<Value>>>,
}

#[derive(Default)]
struct Series {
    rates: Vec<f64>,
    processor_us: Vec<f64>,
}

impl Subject {
    async fn new(cluster: Ringfort) -> Self {
        let mut client = Http::open(cluster.ports[0], &cluster.token, None)
            .await
            .unwrap();
        let openapi = client
            .send(Method::GET, "/v1/openapi.json", "".into())
            .await
            .unwrap();
        let has_next = serde_json::from_slice::<Value>(&openapi).unwrap()["components"]["schemas"]
            ["NextJob"]
            .is_object();
        let receipts = vec![RefCell::default(); CLIENTS];
        Self {
            name: cluster.name().to_owned(),
            cluster,
            requests: Cell::new(0),
            has_next,
            receipts,
        }
    }

    async fn with_app(binaries: &[PathBuf]) -> Vec<Self> {
        let clusters = Ringfort::start_each(binaries, 3).await;
        clusters.iter().for_each(deploy);
        join_all(clusters.into_iter().map(Self::new)).await
    }

    async fn request(&self, load: Load, client: &mut Http, id: usize) -> Option<()> {
        let nth = self.requests.replace(self.requests.get() + 1);
        let (method, path, body) = match load {
            Load::CallsOf64Objects => (Method::PUT, format!("/app/{id}"), "".into()),
            Load::CallsOfOneObject => (Method::PUT, "/app/0".to_owned(), "".into()),
            Load::CallsOfManyObjectsInTurn => (
                Method::PUT,
                format!("/app/meter-{}", nth % MANY_OBJECTS),
                "".into(),
            ),
            Load::CompareAndSet => {
                return client
                    .compare_and_set(&format!("/v1/kv/strong/{id}"), ROW.into())
                    .await;
            }
            Load::StrongReads => (Method::GET, format!("/v1/kv/strong/{id}"), "".into()),
            Load::FirstStrongWrites => {
                (Method::PUT, format!("/v1/kv/strong/new-{nth}"), ROW.into())
            }
            Load::Writes => (
                Method::PUT,
                format!("/v1/kv/bench/{id}"),
                vec![7; VALUE_BYTES].into(),
            ),
            Load::Reads => (Method::GET, format!("/v1/kv/bench/{id}"), "".into()),
            Load::UngroupedJobs => return self.job(client, id, None, None).await,
            Load::JobsIn1000Groups => return self.job(client, id, Some(nth % 1000), None).await,
            Load::JobsOfOwnGroup => return self.job(client, id, Some(id), Some(id)).await,
        };
        client.send(method, &path, body).await.map(drop)
    }

    /// Puts a job into one group, reports one, and takes one from another group.
    async fn job(
        &self,
        client: &mut Http,
        id: usize,
        into: Option<usize>,
        from: Option<usize>,
    ) -> Option<()> {
        let query = |group: Option<usize>| {
            group
                .map(|group| format!("group={group}"))
                .unwrap_or_default()
        };
        queues::put(client, &query(into)).await;
        if !self.has_next {
            return queues::work(client, &query(from)).await.map(drop);
        }

        let mut taken = Bytes::new();
        if let Some(receipt) = self.receipts[id].take() {
            let done = json!({ "receipt": receipt, "next": { "group": from.map(|group| group.to_string()) } });
            taken = client
                .send(Method::POST, "/v1/queue/q/done", done.to_string().into())
                .await?;
        }
        if taken.is_empty() {
            taken = client
                .send(
                    Method::POST,
                    &format!("/v1/queue/q/take?wait=5m&{}", query(from)),
                    "".into(),
                )
                .await?;
        }

        let receipt = serde_json::from_slice::<Value>(&taken)
            .ok()?
            .pointer_mut("/jobs/0/receipt")?
            .take();
        self.receipts[id].replace(Some(receipt));
        Some(())
    }

    async fn report_last_job(&self, client: &mut Http, id: usize) {
        if let Some(receipt) = self.receipts[id].take() {
            let done = json!({ "receipt": receipt }).to_string();
            client
                .send(Method::POST, "/v1/queue/q/done", done.into())
                .await
                .unwrap();
        }
    }

    async fn measure(&self, load: Load, series: &mut Series) {
        let (requests, processor_us) = (self.requests.get(), self.cluster.processes.processor_us());
        let request = async |client: &mut Http, id| self.request(load, client, id).await;
        let finish = async |client: &mut Http, id| self.report_last_job(client, id).await;
        series
            .rates
            .push(rate_with_finish(&self.cluster, request, finish).await);

        let used_us = self.cluster.processes.processor_us() - processor_us;
        series
            .processor_us
            .push(used_us / (self.requests.get() - requests) as f64);
    }
}

/// Runs interleaved rounds of one load, prints the medians, and returns the series of each subject.
async fn race(load: Load, subjects: &[Subject], mut after_round: impl AsyncFnMut()) -> Vec<Series> {
    let mut all: Vec<_> = subjects.iter().map(|_| Series::default()).collect();
    for _ in 0..setting("ROUNDS", 5) {
        for (subject, series) in subjects.iter().zip(&mut all) {
            subject.measure(load, series).await;
        }
        after_round().await;
    }

    let names = subjects.iter().map(|subject| subject.name.as_str());
    compare_all(
        &format!("{load:?} a second"),
        names.zip(all.iter().map(|series| series.rates.clone())),
    );
    let costs: Vec<_> = all
        .iter()
        .map(|series| median(series.processor_us.clone()))
        .collect();
    println!("  processor µs for each, on all nodes together: {costs:.0?}");
    all
}

/// Each call comes through the handler.
pub async fn calls(binaries: &[PathBuf]) {
    let subjects = Subject::with_app(binaries).await;
    let loads = [
        Load::CallsOf64Objects,
        Load::CallsOfOneObject,
        Load::CompareAndSet,
        Load::StrongReads,
        Load::FirstStrongWrites,
    ];
    for load in loads {
        race(load, &subjects, async || {}).await;
    }
}

pub async fn calls_in_turn(binaries: &[PathBuf]) {
    let subjects = Subject::with_app(binaries).await;
    for Subject { cluster, .. } in &subjects {
        call_all(cluster, MANY_OBJECTS, json!({ "method": "add", "at": 0 })).await;
    }
    join_all(subjects.iter().map(|subject| until_idle(&subject.cluster))).await;
    race(Load::CallsOfManyObjectsInTurn, &subjects, async || {}).await;
}

async fn redis_rate(port: u16) -> f64 {
    let began = Instant::now();
    let work = async |number: usize| {
        let mut redis = Redis::open(port).await.unwrap();
        let mut done = 0.0;
        while began.elapsed().as_secs() < setting("SECONDS_EACH", 3) {
            redis.durably(&format!("XADD q * job '{JOB}'")).await;
            let taken = redis
                .durably(&format!(
                    "XREADGROUP GROUP all w{number} COUNT 1 BLOCK 0 STREAMS q >"
                ))
                .await;
            assert_eq!(
                redis.durably(&format!("XACK q all {}", taken[1])).await,
                [":1"]
            );
            done += 1.0;
        }
        done
    };
    join_all((0..CLIENTS).map(work))
        .await
        .into_iter()
        .sum::<f64>()
        / began.elapsed().as_secs_f64()
}

/// Each client puts a job, takes one and reports it, in a loop.
pub async fn jobs(binaries: &[PathBuf]) {
    let redis = peers::redis().await;
    Redis::open(redis.ports[0])
        .await
        .unwrap()
        .durably("XGROUP CREATE q all 0 MKSTREAM")
        .await;
    let mut subjects = Vec::new();
    for binary in binaries {
        subjects.push(Subject::new(queues::start(binary).await).await);
    }

    // Jobs without groups come last, because purging their keys would slow the other loads.
    for load in [
        Load::JobsOfOwnGroup,
        Load::JobsIn1000Groups,
        Load::UngroupedJobs,
    ] {
        let mut streams = Vec::new();
        let all = race(load, &subjects, async || {
            streams.push(redis_rate(redis.ports[0]).await)
        })
        .await;
        for (subject, series) in subjects.iter().zip(all) {
            compare(
                &format!("  {}", subject.name),
                &series.rates,
                "Redis Streams",
                &streams,
            );
        }
    }
}

/// Three nodes that store behind three that serve the clients, beside three that do both.
pub async fn layout(binary: &Path) {
    let mut subjects = Vec::new();
    for (name, nodes) in [("3 + 3", 6), ("three nodes", 3)] {
        let cluster = Ringfort::start(binary, nodes, None).await;
        deploy(&cluster);
        cluster.run("bucket create q --kind queue");
        subjects.push(Subject {
            name: name.to_owned(),
            ..Subject::new(cluster).await
        });
    }

    for load in [
        Load::Writes,
        Load::Reads,
        Load::CompareAndSet,
        Load::CallsOf64Objects,
        Load::UngroupedJobs,
    ] {
        let before = subjects[0].cluster.processes.processor_us_of_each();
        race(load, &subjects, async || {}).await;

        let after = subjects[0].cluster.processes.processor_us_of_each();
        let used: Vec<_> = after
            .iter()
            .zip(before)
            .map(|(after, before)| after - before)
            .collect();
        let share = used[..3].iter().sum::<f64>() / used.iter().sum::<f64>();
        println!("  share of the storing nodes in 3 + 3: {share:.2}");
    }
}
