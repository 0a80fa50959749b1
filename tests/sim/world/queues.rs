//! Producers and workers of one queue, and the verdict on what they saw. `queue_model` checks each
//! step where it is proposed.

use std::collections::{BTreeMap, BTreeSet};

use super::{ROUGH, World};
use crate::check::{Promise, Violation};
use crate::io::host_of;
use crate::queue::Us;
use ringfort_base::codec::Blob;
use ringfort_base::id::OpId;
use ringfort_proto::due;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::Partitions;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::mutant::Mutant;
use ringfort_proto::paxos::operation::{Operation, OperationOutcome};
use ringfort_proto::paxos::proposer::ProposalOutcome;
use ringfort_proto::queue::id::Tag;
use ringfort_proto::queue::row::{self, Body, QueueRow, RowHeader};
use ringfort_proto::queue::step::{
    JobCommand, LeaseTerms, LeasedJob, NewJob, QueueStep, Reply, Report, TargetJobs,
};
use ringfort_proto::queue::window::{LOOKAHEAD_MS, OfferContext, Window};

const GROUPS: usize = 4;
/// The jobs of the groups below this one have no TTL and enough tries, so each must be done, in
/// order.
const MORTAL: usize = 2;

#[derive(Debug, Clone, Copy, Default)]
pub struct QueueCounts {
    pub puts: u64,
    pub duplicates: u64,
    pub further_tries: u64,
    pub stale_receipts: u64,
    pub dead: u64,
    /// Rows that another owner than the first has offered.
    pub taken_over: u64,
}

impl QueueCounts {
    pub fn add(&mut self, more: Self) {
        self.puts += more.puts;
        self.duplicates += more.duplicates;
        self.further_tries += more.further_tries;
        self.stale_receipts += more.stale_receipts;
        self.dead += more.dead;
        self.taken_over += more.taken_over;
    }
}

#[derive(Debug, Clone)]
struct Request {
    key: usize,
    step: QueueStep,
    began: Us,
}

#[derive(Debug, Default)]
pub struct Queues {
    open: BTreeMap<usize, Request>,
    /// With the time at which the worker reports.
    held: Vec<(Us, usize, LeasedJob)>,
    /// The group of each acknowledged job, when its put began, and when it ended.
    acked: BTreeMap<Tag, (usize, Us, Us)>,
    id_of_body: BTreeMap<Vec<u8>, Tag>,
    tries: BTreeSet<(Tag, u32)>,
    /// A worker has sent `done`, with any result.
    worked: BTreeSet<Tag>,
    done: BTreeMap<Tag, Us>,
    pub counts: QueueCounts,
}

fn body_of(cell: Option<&Object>) -> Option<&[u8]> {
    Some(&cell::value(cell?)?.live_value(0)?.1.0)
}

impl World {
    fn row_at(&self, host: usize, key: usize) -> QueueRow {
        let body = body_of(self.nodes[host].disk.durable.objects[key].as_deref());
        body.map(|it| QueueRow::decode(it).unwrap_or_else(|| unreachable!("no row")))
            .unwrap_or_default()
    }

    fn hosts_of(&self, key: usize) -> Vec<usize> {
        let view = self.io.log.last();
        view.layout
            .assignment(self.io.partition_of[key])
            .write_owners(view.buckets[0].numbers)
            .map(host_of)
            .collect()
    }

    pub(super) fn queue_turn(&mut self, client: usize) {
        if self.queues.open.contains_key(&client) {
            return self.queue_end(client, ProposalOutcome::Unknown);
        }
        let began = self.io.queue.now();
        if self.calm && self.check_queues().is_err() {
            self.disturbed_at = self.disturbed_at.max(began.min(6 * ROUGH));
        }
        match self.next_report().or_else(|| self.next_step()) {
            Some((key, step)) => self.send_to_queue(client, Request { key, step, began }),
            None => self.done(client),
        }
    }

    fn send_to_queue(&mut self, client: usize, request: Request) {
        self.io.trace(|| format!("c{client}: {request:?}"));
        self.disturbed_at = self.disturbed_at.max(self.io.queue.now().min(6 * ROUGH));
        if Mutant::DequeueFromLocalReplica.is_on() && matches!(request.step, QueueStep::Take { .. })
        {
            let host = self.io.rng.below(self.nodes.len() as u64) as usize;
            if let Reply::Taken(taken) = self.row_at(host, request.key).apply(&request.step, Tag(0))
            {
                self.hear_taken(&request, taken);
            }
        }
        self.send_strong(
            client,
            request.key,
            Operation::Queue(Box::new(request.step.clone())),
        );
        self.queues.open.insert(client, request);
    }

    fn next_report(&mut self) -> Option<(usize, QueueStep)> {
        let now = self.io.queue.now();
        let place = self.queues.held.iter().position(|(at, ..)| *at <= now)?;
        let (_, key, taken) = self.queues.held.remove(place);
        let LeasedJob {
            job_id: job,
            take_id: take,
            attempt_number: nth_try,
            ..
        } = taken;
        let report = match self.io.rng.below(10) {
            _ if self.calm => Report::Done,
            0 => return None,
            1..3 if nth_try < 5 => Report::Fail {
                error: String::new(),
                delay_ms: None,
                should_retry: true,
            },
            3 => Report::Extend { lease_ms: None },
            4 if key >= MORTAL => Report::Release,
            _ => Report::Done,
        };
        self.queues
            .worked
            .extend((report == Report::Done).then_some(job));
        // Some workers use a receipt again after they have ended their job.
        if matches!(report, Report::Extend { .. }) || !self.calm && self.io.rng.chance(100_000) {
            self.queues
                .held
                .push((now + self.io.rng.below(400_000), key, taken));
        }
        if matches!(report, Report::Done | Report::Fail { .. }) && self.io.rng.chance(400_000) {
            let next = LeaseTerms {
                lease_ms: self.io.rng.within(300, 1200),
                uses_an_attempt: true,
            };
            return Some((
                key,
                QueueStep::ReportAndTake {
                    job_id: job,
                    take_id: take,
                    report,
                    next_lease: next,
                },
            ));
        }
        Some((
            key,
            QueueStep::Report {
                job_id: job,
                take_id: take,
                report,
            },
        ))
    }

    fn next_step(&mut self) -> Option<(usize, QueueStep)> {
        let rng = &mut self.io.rng;
        let key = rng.below(GROUPS as u64) as usize;
        let take = QueueStep::Take {
            lease_ms: rng.within(300, 1200),
        };
        let is_mortal = key >= MORTAL;
        self.next_op += 1;
        let step = match rng.below(40) {
            _ if self.calm => return self.find_ready(take),
            0..10 => QueueStep::Put(NewJob {
                content_type: String::new(),
                body: Body::Text(self.next_op.to_string()),
                enqueued_ms: None,
                delay_ms: *rng.pick(&[0, 0, 0, 700]),
                ttl_ms: rng
                    .pick(&[None, Some(900), Some(4000)])
                    .filter(|_| is_mortal),
                attempts_max: if is_mortal {
                    rng.within(1, 3) as u32
                } else {
                    1000
                },
                backoff_ms: 50,
                // A world that purges remembers a name for less time than a device needs to repeat
                // it.
                idempotency_key: (!self.io.tombstones).then_some(OpId(self.next_op)),
            }),
            10 => QueueStep::Command(
                *rng.pick(&[JobCommand::Retry, JobCommand::DropDead]),
                TargetJobs::All,
            ),
            11..18 => take,
            _ => return self.find_ready(take),
        };
        Some((key, step))
    }

    /// One node searches its own disk. After the faults, workers find jobs in no other way.
    fn find_ready(&mut self, take: QueueStep) -> Option<(usize, QueueStep)> {
        let host = self.io.rng.below(self.nodes.len() as u64) as usize;
        let now_ms = self.nodes[host].wall_ms(&self.io);
        let mut moment = OfferContext {
            now_ms,
            monotonic_ms: 0,
            primary_partitions: Partitions::default(),
        };
        let mut window = Window::default();
        window.extend_to((now_ms + LOOKAHEAD_MS, Blob::default()));
        for key in 0..GROUPS {
            let Some(place) = self.hosts_of(key).iter().position(|owner| *owner == host) else {
                continue;
            };
            let head = body_of(self.nodes[host].disk.durable.objects[key].as_deref())
                .and_then(RowHeader::decode);
            if place == 0 && head.is_some_and(|head| row::is_in_the_future(head.time_ms, now_ms)) {
                return Some((key, QueueStep::Advance));
            }
            if place == 0 {
                moment.primary_partitions.insert(self.io.partition_of[key]);
            }
            window.update_row(
                Blob(vec![key as u8].into()),
                self.io.partition_of[key],
                head.map(|head| (head, 0)),
            );
        }
        let mut offer = window.offer(&moment, 1);
        let late = offer
            .fallback_rows
            .pop()
            .filter(|(_, ready)| due::should_handle(*ready, now_ms, false))
            .map(|(key, _)| key);
        self.queues.counts.taken_over += u64::from(late.is_some());
        Some((offer.primary_rows.pop().or(late)?.0[0].into(), take))
    }

    pub(super) fn queue_end(&mut self, client: usize, end: ProposalOutcome) {
        let Some(request) = self.queues.open.remove(&client) else {
            return;
        };
        let now = self.io.queue.now();
        self.io
            .trace(|| format!("c{client} hears of k{}: {end:?}", request.key));
        let ProposalOutcome::Done(OperationOutcome::QueueReply { reply, .. }) = end else {
            let repeats = matches!(
                request.step,
                QueueStep::Put(NewJob {
                    idempotency_key: Some(_),
                    ..
                })
            );
            return if repeats {
                self.send_to_queue(client, request)
            } else {
                self.done(client)
            };
        };
        let queues = &mut self.queues;
        queues.counts.duplicates += u64::from(matches!(*reply, Reply::Duplicate(_)));
        if let QueueStep::ReportAndTake {
            job_id: job,
            report: Report::Done,
            ..
        } = &request.step
            && *reply != Reply::StaleReceipt
        {
            queues.done.entry(*job).or_insert(now);
        }
        match (*reply, &request.step) {
            (Reply::Put(id) | Reply::Duplicate(id), _) => {
                queues.counts.puts += 1;
                queues.acked.insert(id, (request.key, request.began, now));
            }
            (
                Reply::ReportApplied | Reply::NoChange,
                QueueStep::Report {
                    job_id: job,
                    report: Report::Done,
                    ..
                },
            ) => {
                queues.done.entry(*job).or_insert(now);
            }
            (Reply::StaleReceipt, _) => queues.counts.stale_receipts += 1,
            (
                Reply::CommandApplied {
                    changed_count: jobs,
                    ..
                },
                _,
            ) => queues.counts.dead += jobs as u64,
            (Reply::Taken(taken), _) if !Mutant::DequeueFromLocalReplica.is_on() => {
                self.hear_taken(&request, taken)
            }
            _ => {}
        }
        self.io.reference.checked += 1;
        self.done(client);
    }

    fn hear_taken(&mut self, request: &Request, taken: LeasedJob) {
        let Queues {
            held,
            acked,
            id_of_body,
            tries,
            worked,
            done,
            counts,
            ..
        } = &mut self.queues;
        let put_began = acked.get(&taken.job_id).map_or(0, |(_, began, _)| *began);
        let mut ahead = acked
            .iter()
            .filter(|(_, (key, _, ended))| *key == request.key && *ended < put_began);
        let body = taken.body.clone().into_bytes().unwrap_or_default();
        let flaws = [
            (
                done.get(&taken.job_id)
                    .is_some_and(|at| *at < request.began),
                "is back after it was done",
            ),
            (
                *id_of_body.entry(body).or_insert(taken.job_id) != taken.job_id,
                "was put twice",
            ),
            (
                request.key < MORTAL && !tries.insert((taken.job_id, taken.attempt_number)),
                "has two receipts for one try",
            ),
            (
                request.key < MORTAL && ahead.any(|(id, _)| !worked.contains(id)),
                "has overtaken another job",
            ),
        ];
        if let Some((_, flaw)) = flaws.iter().find(|(is_so, _)| *is_so) {
            self.io
                .check(Err(Violation(Promise::Queued, format!("{taken:?} {flaw}"))));
        }
        counts.further_tries += u64::from(taken.attempt_number > 1);
        let work: Us = if self.calm {
            0
        } else {
            *self.io.rng.pick(&[0, 0, 0, 50_000, 1_500_000])
        };
        held.push((self.io.queue.now() + work, request.key, taken));
    }

    /// In the end every job is done or dead.
    pub(super) fn check_queues(&self) -> Result<(), Violation> {
        for (key, host) in
            (0..GROUPS).flat_map(|key| self.hosts_of(key).into_iter().map(move |host| (key, host)))
        {
            let head = body_of(self.nodes[host].disk.durable.objects[key].as_deref())
                .and_then(RowHeader::decode);
            if head.is_some_and(|head| head.ready_at_ms.is_some()) {
                return Err(Violation(
                    Promise::Well,
                    format!("group {key} still has jobs: {head:?}"),
                ));
            }
        }
        let lost = self
            .queues
            .acked
            .iter()
            .find(|(id, (key, ..))| *key < MORTAL && !self.queues.worked.contains(id));
        lost.map_or(Ok(()), |lost| {
            Err(Violation(Promise::Queued, format!("{lost:?} has vanished")))
        })
    }
}
