//! Producers and dying workers on three nodes, under kills, splits and a wrong clock.
//! `tests/run --long queues` sets `RINGFORT_JOBS`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::assert_speed;
use crate::support::cluster::Cluster;
use crate::support::faults::{Roamer, suffer};
use crate::support::timing::setting;
use crate::support::wire::Random;

const JOBS_OF_A_GROUP: u64 = 100;
const TTL: Duration = Duration::from_millis(1500);

/// A group, and a place in it.
type Job = (u64, u64);

fn has_ttl((group, place): Job) -> bool {
    (group + place).is_multiple_of(10)
}

#[derive(Default)]
struct Record {
    acked: BTreeMap<Job, Instant>,
    ids: BTreeMap<Job, String>,
    /// When the take of each try began and ended.
    tries: BTreeMap<(Job, u64), (Instant, Instant)>,
    /// A worker has sent `done`.
    worked: BTreeSet<Job>,
    done: BTreeMap<Job, Instant>,
}

impl Record {
    fn note_id(&mut self, job: Job, id: &str) {
        let first = self.ids.entry(job).or_insert_with(|| id.to_owned());
        assert_eq!(
            first, id,
            "{job:?} was stored twice, in spite of its idempotency key"
        );
    }

    fn take(&mut self, job @ (group, place): Job, nth_try: u64, began: Instant) {
        assert!(
            self.tries
                .insert((job, nth_try), (began, Instant::now()))
                .is_none(),
            "{job:?} has one try twice"
        );
        assert!(
            self.done.get(&job).is_none_or(|at| began < *at),
            "{job:?} is back after it was done"
        );
        let mut ahead = (0..place).map(|place| (group, place));
        assert!(
            ahead.all(|it| has_ttl(it) || self.worked.contains(&it)),
            "{job:?} has overtaken another"
        );
        let mut behind = self
            .tries
            .range(((group, place + 1), 0)..((group + 1, 0), 0));
        assert!(
            behind.all(|(_, (_, ended))| began < *ended),
            "{job:?} was overtaken"
        );
    }
}

async fn produce(mut roamer: Roamer<'_>, groups: Vec<u64>, each: u64, record: &RefCell<Record>) {
    for job @ (group, place) in
        (0..each).flat_map(|place| groups.iter().map(move |group| (*group, place)))
    {
        let ttl = if has_ttl(job) {
            format!("&ttl={}ms", TTL.as_millis())
        } else {
            String::new()
        };
        let path = format!("/v1/queue/q?group={group}&tries=1000&backoff=10ms{ttl}");
        assert_eq!(
            roamer
                .insist(
                    "POST",
                    &path,
                    &[("idempotency-key", &place.to_string())],
                    &json!(job)
                )
                .await
                .0,
            200
        );
        record.borrow_mut().acked.insert(job, Instant::now());
        sleep(Duration::from_millis(20)).await;
    }
}

async fn work(mut roamer: Roamer<'_>, mut random: Random, record: &RefCell<Record>) {
    loop {
        let began = Instant::now();
        let (status, taken) = roamer
            .send(
                "POST",
                "/v1/queue/q/take?wait=200ms&lease=2s",
                &[],
                &json!({}),
            )
            .await;
        assert!(status == 200 || status > 500, "{status}");
        let Some(taken) = taken["jobs"].get(0) else {
            continue;
        };
        let job = serde_json::from_value(taken["value"].clone()).unwrap();
        record
            .borrow_mut()
            .note_id(job, taken["id"].as_str().unwrap());
        record
            .borrow_mut()
            .take(job, taken["try"].as_u64().unwrap(), began);
        let receipt = json!({ "receipt": taken["receipt"] });
        match random.below(100) {
            // This worker dies.
            0 => {}
            1 => drop(roamer.send("POST", "/v1/queue/q/fail", &[], &receipt).await),
            _ => {
                record.borrow_mut().worked.insert(job);
                if roamer
                    .insist("POST", "/v1/queue/q/done", &[], &receipt)
                    .await
                    .0
                    == 204
                {
                    record
                        .borrow_mut()
                        .done
                        .entry(job)
                        .or_insert_with(Instant::now);
                }
            }
        }
    }
}

/// Waits until a group has only dead jobs, and returns those.
async fn dead_of(roamer: &mut Roamer<'_>, group: u64, deadline: Instant) -> Vec<Job> {
    loop {
        let listed = roamer
            .insist(
                "GET",
                &format!("/v1/queue/q/jobs?group={group}"),
                &[],
                &Value::Null,
            )
            .await
            .1;
        let jobs = listed["jobs"].as_array().unwrap();
        if jobs.iter().all(|job| job["cause"] == "expired") {
            return jobs
                .iter()
                .map(|job| serde_json::from_value(job["value"].clone()).unwrap())
                .collect();
        }
        assert!(
            Instant::now() < deadline,
            "group {group} is stuck at {}",
            jobs[0]
        );
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_job_is_lost_overtaken_or_handed_out_after_its_ttl() {
    let jobs = setting("RINGFORT_JOBS", 500);
    let groups = (jobs / JOBS_OF_A_GROUP).max(25);
    let producers = (jobs / 100).min(25);
    let mut cluster = Cluster::start(3).await;
    cluster.bucket("q", json!({ "kind": "queue" })).await;
    let nodes = [0, 1, 2].map(|node| cluster.client(node));
    let record = RefCell::new(Record::default());
    let faults = Cell::new(0);
    let began = Instant::now();
    let run = async {
        let own = |first| (first..groups).step_by(producers as usize).collect();
        let puts = (0..producers)
            .map(|at| produce(Roamer::new(&nodes, at), own(at), jobs / groups, &record));
        faults.set(
            tokio::join!(
                join_all(puts),
                suffer(&mut cluster, || record.borrow().acked.len() as u64 == jobs)
            )
            .1,
        );
        let mut roamer = Roamer::new(&nodes, 0);
        let mut dead = BTreeSet::new();
        for group in 0..groups {
            dead.extend(
                dead_of(
                    &mut roamer,
                    group,
                    Instant::now() + Duration::from_secs(120),
                )
                .await,
            );
        }
        dead
    };
    let workers = (1..=2 * producers).map(|at| {
        work(
            Roamer::new(&nodes, at),
            Random(at.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            &record,
        )
    });
    let dead = tokio::select! {
        dead = run => dead,
        _ = join_all(workers) => unreachable!(),
    };
    let Record {
        acked,
        tries,
        worked,
        ..
    } = record.into_inner();
    assert_eq!(
        acked
            .keys()
            .find(|job| !worked.contains(job) && !dead.contains(job)),
        None,
        "is lost"
    );
    assert_eq!(
        dead.iter().find(|job| !has_ttl(**job)),
        None,
        "died without a TTL"
    );
    let mut oldest = Duration::ZERO;
    for ((job, _), (began, ended)) in tries.iter().filter(|((job, _), _)| has_ttl(*job)) {
        // The node with the wrong clock learns the time from messages, which a busy machine delays.
        assert!(
            *began < acked[job] + TTL + Duration::from_secs(1),
            "{job:?} was taken after its TTL"
        );
        oldest = oldest.max(*ended - acked[job]);
    }
    let told = format!(
        "{jobs} jobs in {groups} groups in {:.0?}, {} faults: {} tries, {} expired; the oldest job with a TTL of {TTL:?} reached its worker after {oldest:?}",
        began.elapsed(),
        faults.get(),
        tries.len(),
        dead.len()
    );
    eprintln!("{told}");
    assert_speed(oldest <= TTL, told);
}
