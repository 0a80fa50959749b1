//! Devices that pay into and out of a strong field which must not fall below 0, and the check of
//! each balance that they read.

use std::collections::BTreeMap;

use ringfort_base::id::OpId;
use ringfort_proto::kv::map::patch::Patch;
use ringfort_proto::kv::object::{Action, Condition};
use ringfort_proto::paxos::operation::{Operation, OperationOutcome};
use ringfort_proto::paxos::proposer::ProposalOutcome;
use serde_json::{Value, json};

use super::{KEYS, LAST_READS, ROUGH, World};
use crate::check::{Promise, Violation};
use crate::client::TRIES;
use crate::queue::Us;

/// The keys from here on are those of the strong bucket.
pub const FIRST: usize = 2 * KEYS;

#[derive(Debug, Clone)]
struct Request {
    key: usize,
    op: OpId,
    /// None for a read.
    amount: Option<i64>,
    began: Us,
    tries: u32,
    is_doubtful: bool,
}

#[derive(Debug, Default)]
pub struct Balances {
    under_way: BTreeMap<usize, Request>,
    /// All that may have taken effect, with their key, amount, and the time of their
    /// acknowledgement.
    payments: BTreeMap<OpId, (usize, i64, Option<Us>)>,
    pub refused: u64,
}

impl World {
    /// Whether the device's turn was about a balance.
    pub(super) fn balance_turn(&mut self, client: usize) -> bool {
        if self.balances.under_way.contains_key(&client) {
            self.balance_end(client, ProposalOutcome::Unknown);
            return true;
        }
        let now = self.io.queue.now();
        let rng = &mut self.io.rng;
        let unread = self.last_reads.iter().position(|read| !*read);
        let (key, amount) = match unread {
            _ if self.clients[client].doing.is_some() => return false,
            Some(key @ FIRST..) if self.calm && now > ROUGH + LAST_READS => (key, None),
            _ if self.calm && now > ROUGH + LAST_READS || rng.chance(700_000) => return false,
            _ => (
                FIRST + rng.below(2) as usize,
                rng.chance(700_000).then(|| rng.below(100) as i64 - 60),
            ),
        };
        let op = OpId(self.next_op);
        self.next_op += 1;
        self.balances
            .payments
            .extend(amount.map(|amount| (op, (key, amount, None))));
        self.send_request(
            client,
            Request {
                key,
                op,
                amount,
                began: now,
                tries: 0,
                is_doubtful: false,
            },
        );
        true
    }

    fn send_request(&mut self, client: usize, mut request: Request) {
        // Where tombstones go, names are forgotten within a second.
        let name = (!self.io.tombstones).then_some(request.op);
        let operation = request.amount.map_or(Operation::Read, |amount| {
            let patch = Patch::parse_operations(
                json!({ "balance": { "add": amount, "least": 0 } })
                    .to_string()
                    .as_bytes(),
            );
            Operation::Write {
                action: Action::Patch(patch.expect("a patch")),
                condition: Condition::None,
                idempotency_key: name,
            }
        });
        self.send_strong(client, request.key, operation);
        request.tries += 1;
        self.balances.under_way.insert(client, request);
    }

    pub(super) fn balance_end(&mut self, client: usize, end: ProposalOutcome) {
        let Some(mut request) = self.balances.under_way.remove(&client) else {
            return;
        };
        let now = self.io.queue.now();
        request.is_doubtful |= end == ProposalOutcome::Unknown;
        match end {
            ProposalOutcome::Done(OperationOutcome::Found(found)) => {
                let shown: Option<Value> =
                    found.and_then(|value| serde_json::from_slice(&value.live_value(0)?.1.0).ok());
                self.io.check(self.balances.check(
                    &request,
                    shown.map_or(Some(0), |shown| shown["balance"].as_i64()),
                ));
                self.last_reads[request.key] |= self.calm && now > ROUGH + LAST_READS;
            }
            ProposalOutcome::Done(OperationOutcome::Written { .. }) => {
                self.balances
                    .payments
                    .entry(request.op)
                    .and_modify(|(.., acked)| *acked = Some(now));
                self.acked += 1;
            }
            ProposalOutcome::Failed | ProposalOutcome::Unknown
                if request.tries < TRIES && !(request.is_doubtful && self.io.tombstones) =>
            {
                return self.send_request(client, request);
            }
            _ if request.is_doubtful => {}
            end => {
                self.balances.payments.remove(&request.op);
                self.balances.refused += u64::from(end != ProposalOutcome::Failed);
            }
        }
        self.io.reference.checked += 1;
        self.done(client);
    }
}

impl Balances {
    /// A payment that was acknowledged before the read counts exactly once, and any other at most
    /// once.
    fn check(&self, read: &Request, shown: Option<i64>) -> Result<(), Violation> {
        let mut least = 0;
        let mut most = 0;
        for (_, amount, acked) in self.payments.values().filter(|(key, ..)| *key == read.key) {
            let is_certain = acked.is_some_and(|at| at < read.began);
            least += if is_certain { *amount } else { 0.min(*amount) };
            most += if is_certain { *amount } else { 0.max(*amount) };
        }
        if shown.is_some_and(|shown| (least.max(0)..=most).contains(&shown)) {
            return Ok(());
        }
        Err(Violation(
            Promise::Bounded,
            format!(
                "k{} has {shown:?}, and its payments give {least} to {most}",
                read.key
            ),
        ))
    }
}
