//! The requests of a proposer or reader to the owners of a strong key, and their responses.
//! Variants are appended, never reordered.

use serde::{Deserialize, Serialize};

use super::proposer::End;
use crate::kv::object::{Object, Stamp};
use crate::kv::strong::cell::Ballot;
use crate::kv::wire::WireKey;
use ringfort_base::id::NodeId;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrongRequest {
    pub key: WireKey,
    pub epoch: u64,
    /// The sender's purge floor when the proposal began.
    pub floor: u64,
    pub step: PaxosStep,
}

/// `known` is a ballot whose state the sender holds, so that the answer need not carry it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PaxosStep {
    Read {
        known: Option<Ballot>,
    },
    Prepare {
        ballot: Ballot,
        known: Option<Ballot>,
    },
    Accept(Object),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The durable cell; after [`PaxosStep::Prepare`] with the promise.
    Holds(Option<Box<Object>>),
    /// The owner's cell has the state of `known`. After [`PaxosStep::Read`] it has also promised nothing
    /// since.
    HoldsKnown,
    Accepted,
    Rejected(Stamp),
    Failed,
    /// The owner knows a newer epoch, or this higher floor.
    Outdated {
        floor: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    pub end: End,
    pub accepted_by: Vec<NodeId>,
    /// Other requests waited for the same key, so the next one should be handed over too.
    pub was_crowded: bool,
}

impl StrongRequest {
    pub fn approx_size(&self) -> usize {
        let proposal = if let PaxosStep::Accept(proposal) = &self.step {
            proposal.approx_size()
        } else {
            0
        };
        self.key.len() + 96 + proposal
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::causal::{Actor, Dot};
    use crate::kv::fixtures::memory;
    use crate::kv::key::{IndexKey, Key};
    use crate::kv::object::{Action, Condition};
    use crate::kv::strong::cell::Cell;
    use crate::paxos::operation::{OpRetention, Operation, ProposalContext, Request};
    use crate::sink_id::SinkId;
    use ringfort_base::codec::{self, Blob};
    use ringfort_base::id::{BucketId, Incarnation, OpId};

    #[test]
    fn an_outbox_keeps_its_bytes_and_shows_no_value() {
        let keeping = OpRetention {
            memory: memory(0),
            proposal_ms: 0,
            name_ms: 0,
        };
        let put = |body: &'static str| Action::Put {
            content_type: String::new(),
            body: Blob(body.into()),
            ttl_ms: None,
        };
        let mut cell = Cell::of(None);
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
                name: None,
            };
            cell.state.apply(
                &write,
                version,
                keeping,
                ProposalContext {
                    sink: Some(SinkId(1)),
                    time: Default::default(),
                },
            );
            let object = cell.clone().into_object();
            assert_eq!(Cell::of(Some(&object)), cell);
            assert!(object.live(0).eq(&cell.state.value));
        }
        let stored = cell.into_object().siblings.split_off(2);
        assert_eq!(
            stored
                .iter()
                .map(|it| codec::hex(&postcard::to_vec(it).unwrap()))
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
    fn a_stored_cell_and_the_messages_keep_their_bytes() {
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
            name: Some(OpId(6)),
        };
        let keeping = OpRetention {
            memory: memory(7),
            proposal_ms: 8,
            name_ms: 9,
        };
        let mut cell = Cell {
            promised: ballot,
            accepted: ballot,
            ..Cell::of(None)
        };
        let (outcome, _) =
            cell.state
                .apply(&operation, ballot, keeping, ProposalContext::default());
        cell.state.note(ballot, keeping);
        let stored = cell.clone().into_object().encode(&key);
        assert_eq!(
            codec::hex(&stored),
            "010000030102030400010102030401000101020304000001740176020601020304fdfaa891ffb7dab8e701100100000001020304000f004225c870"
        );
        assert_eq!(
            Cell::of(Some(&Object::decode(&key, &stored).unwrap())),
            cell
        );

        let steps = [
            PaxosStep::Read { known: None },
            PaxosStep::Prepare {
                ballot,
                known: Some(ballot),
            },
            PaxosStep::Accept(Object::default()),
        ];
        let answers = [
            Answer::Holds(None),
            Answer::HoldsKnown,
            Answer::Accepted,
            Answer::Rejected(Stamp(4)),
            Answer::Failed,
            Answer::Outdated { floor: 1 },
        ];
        let request = Request {
            operation,
            tried: vec![(ballot, outcome.clone())],
        };
        let decided = Decided {
            end: End::Done(outcome),
            accepted_by: vec![NodeId(1)],
            was_crowded: true,
        };
        let requests = steps.map(|step| StrongRequest {
            key: WireKey::from(&key),
            epoch: 1,
            floor: 2,
            step,
        });
        assert_eq!(
            codec::hex(&postcard::to_vec(&(requests, answers, request, decided)).unwrap()),
            "062b000000056b01020000062b000000056b010201040102030104010203062b000000056b010202000000000000010203040405010100017401760001010601040102030101020304000101020304010101"
        );
    }
}
