//! The queue that the objects deliver into. It is one real group, and each job reports back to the
//! object that put it. A job has a single try and never fails by its own fault, so every one must
//! be done in the end.

use std::collections::BTreeSet;

use super::{Actor, OBJECTS};
use crate::check::{Promise, Violation};
use crate::world::World;
use ringfort_base::checksum;
use ringfort_base::id::OpId;
use ringfort_proto::app::row::Put;
use ringfort_proto::paxos::operation::{Operation, OperationOutcome};
use ringfort_proto::paxos::proposer::ProposalOutcome;
use ringfort_proto::queue::id::{JobId, RunningJob};
use ringfort_proto::queue::options::JobOptions;
use ringfort_proto::queue::step::{LeasedJob, NewJob, QueueStep, Reply, Report};

const GROUP_KEY: usize = OBJECTS;
const GROUP: &str = "jobs";
/// Stands in for the limit of a group, which no run would reach.
const OPEN_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// The numbers of the puts that the queue has acknowledged.
    acked: BTreeSet<u128>,
    /// Those whose call of their object has succeeded.
    worked: BTreeSet<u128>,
    reports: Vec<QueueStep>,
}

pub(super) fn options() -> JobOptions {
    JobOptions {
        group: Some(GROUP.to_owned()),
        attempts_max: Some(1),
        enqueued_ms: Some(0),
        ..JobOptions::default()
    }
}

/// The object that has put a job, and the number of that put.
fn origin_of(job: &LeasedJob) -> (usize, u128) {
    serde_json::from_slice(&job.body.clone().into_bytes().unwrap_or_default())
        .unwrap_or_else(|error| unreachable!("{error}"))
}

impl Jobs {
    pub(super) fn has_room_for(&self, put: u128) -> bool {
        self.acked.contains(&put) || self.acked.difference(&self.worked).count() < OPEN_MAX
    }

    pub(super) fn note_acked(&mut self, put: u128) {
        self.acked.insert(put);
    }

    pub(super) fn end(&mut self, job: &LeasedJob, has_succeeded: bool) {
        self.worked
            .extend(has_succeeded.then_some(origin_of(job).1));
        let report = if has_succeeded {
            Report::Done
        } else {
            Report::Defer {
                reason: String::new(),
                delay_ms: 20,
            }
        };
        self.reports.push(QueueStep::Report {
            job_id: job.job_id,
            take_id: job.take_id,
            report,
        });
    }

    pub(super) fn check(&self) -> Result<(), Violation> {
        match self.acked.difference(&self.worked).next() {
            Some(put) => Err(Violation(
                Promise::Delivered,
                format!("the job of put {put} is not done"),
            )),
            None => Ok(()),
        }
    }
}

impl World {
    pub(super) fn send_job(&mut self, client: usize, object: usize, put: &Put) {
        let body = format!("[{object},{}]", put.value_text());
        let job = options()
            .build_job(String::new(), body.as_bytes())
            .unwrap_or_else(|unfit| unreachable!("{unfit}"));
        let name = Some(OpId(checksum::sha256_u64(&[put.key.as_bytes()]).into()));
        self.send_strong(
            client,
            GROUP_KEY,
            Operation::Queue(Box::new(QueueStep::Put(NewJob {
                idempotency_key: name,
                ..job
            }))),
        );
    }

    /// Lets an idle client report or take a job. Returns whether it has sent a request.
    pub(super) fn act_as_worker(&mut self, client: usize) -> bool {
        let step = match self.objects.jobs.reports.pop() {
            Some(report) => report,
            None if self.objects.jobs.check().is_err() && self.io.rng.chance(300_000) => {
                QueueStep::UnchargedTake { lease_ms: 1000 }
            }
            None => return false,
        };
        self.send_strong(client, GROUP_KEY, Operation::Queue(Box::new(step)));
        true
    }

    pub(super) fn worker_end(&mut self, client: usize, end: ProposalOutcome) {
        if let ProposalOutcome::Done(OperationOutcome::QueueReply { reply, .. }) = end
            && let Reply::Taken(job) = *reply
        {
            self.objects.counts.jobs += 1;
            let running = RunningJob {
                queue: None,
                id: JobId {
                    tag: job.job_id,
                    row_key: GROUP.to_owned(),
                },
            };
            let actor = self.new_call(origin_of(&job).0);
            self.objects.actors.insert(
                client,
                Actor {
                    turn: actor.turn.with_calling_job(Some(running)),
                    job: Some(job),
                    ..actor
                },
            );
        }
        self.done(client);
    }
}
