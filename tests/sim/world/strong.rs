//! Devices that read, write and compare-and-set strong keys, and the verdict on what they saw.

use super::{LAST_READS, ROUGH, World};
use crate::check::{Promise, Violation, body_of};
use crate::client::{TIMEOUT, TRIES};
use crate::disk::KeyId;
use crate::history::{Step, Value, find_flaw};
use crate::io::Event;
use crate::queue::Us;
use crate::wire::Word;
use ringfort_base::id::OpId;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::object::{Action, Condition, Content, Sibling};
use ringfort_proto::paxos::operation::{Operation, OperationOutcome, etag};
use ringfort_proto::paxos::proposer::ProposalOutcome;

/// By then the first machines are a cluster.
const FORMED: Us = 4_000_000;
/// How long two keys are in use before it is the turn of others. Meanwhile the deleted ones are
/// purged.
const TURN: Us = 2_500_000;

/// A request under way.
#[derive(Debug, Clone)]
pub struct Wish {
    key: usize,
    operation: Operation,
    step: Step,
    tries: u32,
    /// An earlier try may have taken effect.
    is_doubtful: bool,
}

pub fn value_of(sibling: &Sibling) -> Value {
    let Content::Value { body, .. } = &sibling.content else {
        return None;
    };
    Some(OpId(u128::from_le_bytes(body.0[..].try_into().ok()?)))
}

impl World {
    pub(super) fn begin_strong(&mut self) {
        let rng = &mut self.io.rng;
        // So short a memory shows that a retry is safe also after its proposal was forgotten.
        (self.io.strong.proposal_ms, self.io.strong.stragglers) =
            (*rng.pick(&[5, 3000, 3000]), *rng.pick(&[0, 10_000, 60_000]));
        if self.io.faults.enabled().is_empty() {
            (self.io.strong.proposal_ms, self.io.strong.stragglers) = (3000, 0);
        }
        // A slow clock makes ballots that are lower than earlier ones.
        let skew_ms = *rng.pick(&[1, if self.has_queues { 1000 } else { 20_000 }, 600_000]);
        self.nodes
            .iter_mut()
            .for_each(|node| node.clock_ms = rng.below(skew_ms) as i64);
    }

    fn wish(&mut self) -> Option<Wish> {
        let now = self.io.queue.now();
        let keys = self.last_reads.len();
        let op = OpId(self.next_op);
        self.next_op += 1;
        let is_last = self.calm && now > ROUGH + LAST_READS;
        let is_crowded = self.is_crowded();
        let rng = &mut self.io.rng;
        // One key with three owners and one with five.
        let turn = if self.io.tombstones {
            (now / TURN % 3) as usize
        } else {
            0
        };
        let key = match is_last {
            true => self.last_reads.iter().position(|read| !*read)?,
            false => *rng.pick(&[turn, keys - 1 - turn]),
        };
        let seen: Option<(OpId, Dot)> = self.last_seen.get(&key).copied().flatten();
        let if_unchanged = (
            seen.map_or(Condition::Absent, |(_, dot)| {
                Condition::MatchesEtag(vec![etag(dot)])
            }),
            Some(seen.map(|(op, _)| op)),
        );
        let deletes = self.io.tombstones && now % TURN > TURN - 400_000;
        let ((condition, expects), writes) = match rng.below(20) {
            kind if kind < 8 || is_last => {
                let step = Step {
                    began: now,
                    ended: None,
                    expects: None,
                    writes: None,
                };
                return Some(Wish {
                    key,
                    operation: Operation::Read,
                    step,
                    tries: 0,
                    is_doubtful: false,
                });
            }
            _ if deletes => ((Condition::None, None), None),
            8..16 => (if_unchanged, Some(op)),
            16 if seen.is_some() => (if_unchanged, None),
            _ => ((Condition::None, None), Some(op)),
        };
        let action = writes.map_or(Action::Delete, |op| Action::Put {
            content_type: String::new(),
            body: body_of(op),
            ttl_ms: None,
        });
        // A name is remembered for longer than tombstones are kept here, and a crowd has more than
        // a key remembers.
        let name = (rng.chance(300_000) && !self.io.tombstones && !is_crowded).then_some(op);
        let step = Step {
            began: now,
            ended: None,
            expects,
            writes: Some(writes),
        };
        Some(Wish {
            key,
            operation: Operation::Write {
                action,
                condition,
                idempotency_key: name,
            },
            step,
            tries: 0,
            is_doubtful: false,
        })
    }

    pub(super) fn strong_turn(&mut self, client: usize) {
        match self.wishes.get(&client) {
            Some(_) => self.strong_end(client, ProposalOutcome::Unknown),
            None => self
                .wish()
                .into_iter()
                .for_each(|wish| self.send_wish(client, wish)),
        }
    }

    fn send_wish(&mut self, client: usize, mut wish: Wish) {
        self.io
            .trace(|| format!("c{client} wishes for k{}: {:?}", wish.key, wish.step));
        self.send_strong(client, wish.key, wish.operation.clone());
        wish.tries += 1;
        self.wishes.insert(client, wish);
    }

    /// Sends an operation to any node that runs.
    pub(super) fn send_strong(&mut self, client: usize, key: usize, operation: Operation) {
        let hosts: Vec<usize> = (0..self.nodes.len())
            .filter(|host| self.io.lives[*host].1)
            .collect();
        self.clients[client].turn += 1;
        let turn = self.clients[client].turn;
        let key = key as KeyId;
        if !hosts.is_empty() {
            let host = *self.io.rng.pick(&hosts);
            self.io
                .trace(|| format!("c{client} asks n{} about k{key}", host + 1));
            let word = Word::Strong {
                client,
                turn,
                key,
                operation,
            };
            let delay = self.io.rng.within(50, 500);
            self.io.queue.after(
                delay,
                Event::Word {
                    to: host,
                    life: self.io.lives[host].0,
                    word,
                },
            );
        }
        self.io.queue.after(TIMEOUT, Event::Client { client, turn });
    }

    pub(super) fn strong_end(&mut self, client: usize, end: ProposalOutcome) {
        let Some(mut wish) = self.wishes.remove(&client) else {
            return;
        };
        let now = self.io.queue.now();
        let key = wish.key;
        self.io
            .trace(|| format!("c{client} hears of k{key}: {end:?}"));
        let ended = Step {
            ended: Some(now),
            ..wish.step
        };
        let may_repeat = !matches!(
            wish.operation,
            Operation::Write {
                idempotency_key: None,
                ..
            }
        ) || end == ProposalOutcome::Failed;
        wish.is_doubtful |= end == ProposalOutcome::Unknown;
        let mut steps = Vec::new();
        match end {
            ProposalOutcome::Done(OperationOutcome::Found(found)) => {
                let seen = found.and_then(|sibling| Some((value_of(&sibling)?, sibling.dot)));

                self.last_seen.insert(key, seen);
                self.last_reads[key] |= self.calm && now > ROUGH + LAST_READS;
                steps.push(Step {
                    expects: Some(seen.map(|(op, _)| op)),
                    ..ended
                });
            }
            ProposalOutcome::Done(OperationOutcome::Written { dot, .. }) => {
                self.io
                    .strong
                    .writers
                    .extend(ended.writes.flatten().map(|op| (dot, op)));
                self.last_seen
                    .insert(key, ended.writes.flatten().map(|op| (op, dot)));
                (self.acked, wish.is_doubtful) = (self.acked + 1, false);
                steps.push(ended);
            }
            ProposalOutcome::Done(OperationOutcome::Refused(_, found)) => {
                // The writer of a version that lasted only within one proposal may be unknown. That
                // refusal shows nothing.
                let expects = found.map_or(Some(None), |dot| {
                    self.io.strong.writers.get(&dot).copied().map(Some)
                });
                if expects.is_some() && expects == ended.expects {
                    return self.io.check(Err(Violation(
                        Promise::Linearizable,
                        format!("{ended:?} of k{key} was refused, and its condition held"),
                    )));
                }
                steps.push(Step {
                    expects,
                    writes: None,
                    ..ended
                });
            }
            ProposalOutcome::Done(other) => assert_eq!(other, OperationOutcome::OutboxFull),
            ProposalOutcome::Failed | ProposalOutcome::Unknown
                if self.is_crowded() && wish.step.began > FORMED =>
            {
                return self.io.check(Err(Violation(
                    Promise::Answered,
                    format!("{:?} of k{key} got {end:?}", wish.step),
                )));
            }
            ProposalOutcome::Failed | ProposalOutcome::Unknown
                if may_repeat && wish.tries < TRIES =>
            {
                return self.send_wish(client, wish);
            }
            ProposalOutcome::Failed | ProposalOutcome::Unknown => {}
        }
        steps.extend(wish.is_doubtful.then_some(wish.step));
        self.io.strong.steps.entry(key).or_default().extend(steps);
        self.io.reference.checked += 1;
        self.done(client);
    }

    pub(super) fn check_histories(&mut self) -> Result<(), Violation> {
        let mut histories = std::mem::take(&mut self.io.strong.steps);
        self.wishes
            .values()
            .for_each(|wish| histories.entry(wish.key).or_default().push(wish.step));
        let flaw = histories
            .iter()
            .find_map(|(key, steps)| Some(format!("k{key}: {}", find_flaw(steps)?)));
        flaw.map_or(Ok(()), |flaw| Err(Violation(Promise::Linearizable, flaw)))
    }
}
