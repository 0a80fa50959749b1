//! The Paxos messages for a strong (linearizable) key: requests to the key's owners (replicas), and
//! their responses. The enums are encoded by variant index, so add variants only at the end.

use serde::{Deserialize, Serialize};

use super::proposer::ProposalOutcome;
use crate::kv::object::{Object, Stamp};
use crate::kv::strong::cell::Ballot;
use crate::kv::wire::WireKey;
use ringfort_base::id::NodeId;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrongRequest {
    pub key: WireKey,
    /// The epoch of the key's partition, as known to the sender. It rises when the owners change.
    pub epoch: u64,
    /// The sender's purge floor at the start of the proposal. It rises when tombstones are purged.
    pub purge_floor: u64,
    pub step: PaxosStep,
}

/// One Paxos message. `known_ballot` is a ballot whose state the sender already has, so the
/// response can omit that state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PaxosStep {
    Read {
        known_ballot: Option<Ballot>,
    },
    Prepare {
        ballot: Ballot,
        known_ballot: Option<Ballot>,
    },
    Accept(Object),
}

/// An owner's response to a [`StrongRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StrongResponse {
    /// The owner's durable Paxos state. After [`PaxosStep::Prepare`], it includes the new promise.
    State(Option<Box<Object>>),
    /// The owner's accepted ballot equals the request's `known_ballot`, so the state is omitted. In
    /// response to [`PaxosStep::Read`], this also means that the owner has promised nothing since.
    KnownState,
    Accepted,
    /// The owner has promised a higher ballot, which has this timestamp.
    Rejected(Stamp),
    Failed,
    /// The request's epoch or purge floor is outdated. `purge_floor` is the owner's floor, or 0 if
    /// the request was refused for its epoch.
    Outdated {
        purge_floor: u64,
    },
}

/// The response to a request that another node has forwarded to this node's proposer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedResult {
    pub outcome: ProposalOutcome,
    pub accepted_by: Vec<NodeId>,
    /// Whether other requests were waiting for the same key. If so, the forwarding node should also
    /// forward its next request for the key.
    pub was_contended: bool,
}

impl StrongRequest {
    pub fn approx_size(&self) -> usize {
        let proposal_bytes = if let PaxosStep::Accept(proposal) = &self.step {
            proposal.approx_size()
        } else {
            0
        };
        self.key.len() + 96 + proposal_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::causal::{Actor, Dot};
    use crate::kv::fixtures::dedup_clock_at;
    use crate::kv::key::{IndexKey, Key};
    use crate::kv::object::{Action, Condition};
    use crate::kv::strong::cell::Cell;
    use crate::paxos::operation::{DedupRetention, Operation, ProposalContext, Request};
    use crate::sink_id::SinkId;
    use ringfort_base::codec::{self, Blob};
    use ringfort_base::id::{BucketId, Incarnation, OpId};

    #[test]
    fn outbox_serialization_is_stable_and_adds_no_visible_value() {
        let retention = DedupRetention {
            clock: dedup_clock_at(0),
            proposal_ms: 0,
            idempotency_key_ms: 0,
        };
        let put = |body: &'static str| Action::Put {
            content_type: String::new(),
            body: Blob(body.into()),
            ttl_ms: None,
        };
        let mut cell = Cell::from_object(None);
        for (counter, action) in (1..).zip([put("a"), Action::Delete, put("b")]) {
            let version = Ballot {
                stamp: Stamp(9),
                dot: Dot {
                    counter,
                    ..Ballot::ZERO.dot
                },
            };
            let write = Operation::Write {
                action,
                condition: Condition::None,
                idempotency_key: None,
            };
            cell.state.apply(
                &write,
                version,
                retention,
                ProposalContext {
                    newest_sink: Some(SinkId(1)),
                    time: Default::default(),
                },
            );
            let object = cell.clone().into_object();
            assert_eq!(Cell::from_object(Some(&object)), cell);
            assert!(object.live_siblings(0).eq(&cell.state.value));
        }
        let outbox_siblings = cell.into_object().siblings.split_off(2);
        assert_eq!(
            outbox_siblings
                .iter()
                .map(|sibling| codec::hex(&postcard::to_vec(sibling).unwrap()))
                .collect::<Vec<_>>(),
            [
                "000003090000000162",
                "00000109010000000161",
                "00000209010001",
                "00000309010001"
            ]
        );
    }

    #[test]
    fn cell_and_message_serialization_is_stable() {
        let dot = Dot {
            actor: Actor {
                node: NodeId(1),
                incarnation: Incarnation(2),
            },
            counter: 3,
        };
        let ballot = Ballot {
            stamp: Stamp(4),
            dot,
        };
        let key = IndexKey::new(BucketId(5), &Key::new(vec![b'k']).unwrap());
        let action = Action::Put {
            content_type: "t".to_owned(),
            body: Blob(b"v"[..].into()),
            ttl_ms: None,
        };
        let operation = Operation::Write {
            action,
            condition: Condition::Absent,
            idempotency_key: Some(OpId(6)),
        };
        let retention = DedupRetention {
            clock: dedup_clock_at(7),
            proposal_ms: 8,
            idempotency_key_ms: 9,
        };
        let mut cell = Cell {
            promised: ballot,
            accepted: ballot,
            ..Cell::from_object(None)
        };
        let (outcome, _) =
            cell.state
                .apply(&operation, ballot, retention, ProposalContext::default());
        cell.state.record_proposal(ballot, retention);
        let encoded_cell = cell.clone().into_object().encode(&key);
        assert_eq!(
            codec::hex(&encoded_cell),
            "010000030102030400010102030401000101020304000001740176020601020304fdfaa891ffb7dab8e701100100000001020304000f004225c870"
        );
        assert_eq!(
            Cell::from_object(Some(&Object::decode(&key, &encoded_cell).unwrap())),
            cell
        );

        let steps = [
            PaxosStep::Read { known_ballot: None },
            PaxosStep::Prepare {
                ballot,
                known_ballot: Some(ballot),
            },
            PaxosStep::Accept(Object::default()),
        ];
        let responses = [
            StrongResponse::State(None),
            StrongResponse::KnownState,
            StrongResponse::Accepted,
            StrongResponse::Rejected(Stamp(4)),
            StrongResponse::Failed,
            StrongResponse::Outdated { purge_floor: 1 },
        ];
        let request = Request {
            operation,
            attempts: vec![(ballot, outcome.clone())],
        };
        let forwarded_result = ForwardedResult {
            outcome: ProposalOutcome::Done(outcome),
            accepted_by: vec![NodeId(1)],
            was_contended: true,
        };
        let requests = steps.map(|step| StrongRequest {
            key: WireKey::from(&key),
            epoch: 1,
            purge_floor: 2,
            step,
        });
        assert_eq!(
            codec::hex(
                &postcard::to_vec(&(requests, responses, request, forwarded_result)).unwrap()
            ),
            "062b000000056b01020000062b000000056b010201040102030104010203062b000000056b010202000000000000010203040405010100017401760001010601040102030101020304000101020304010101"
        );
    }
}
