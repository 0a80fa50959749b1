//! Shows the owners of a key and the state of each copy. It asks all owners at once, and names
//! those that do not answer in time, with the reason. It shows no values and repairs nothing.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ring::Ring;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::{schema, time};
use ringfort_proto::cluster::ring;
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::cluster::ring::numbers::BucketNumbers;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::message::{Holding, Request, Response, ResponseFrame, Why, WireKey};
use ringfort_runtime::cluster::view::{Lane, NotAnswered, View};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// The time for all owners to answer. An operator waits at a terminal and should have the result
/// within two seconds.
const WHERE_BUDGET: Duration = Duration::from_millis(1500);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Whereabouts")]
pub struct KeyLocation {
    /// The first 64 bits of the SHA-256 of the bucket's number and the key. The first eight bits
    /// are the partition.
    pub hash: String,
    pub partition: PartitionId,
    /// The layout version in which this partition's rules last changed.
    pub epoch: u64,
    /// `settled`; `both` while writes also go to the new owners; `read_next` once reads have moved
    /// to them.
    #[schemars(transform = schema::one_of(&["settled", "both", "read_next"]))]
    pub phase: String,
    /// In order of preference, current owners before future ones.
    pub owners: Vec<OwnerView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OwnerView {
    pub node: NodeId,
    pub name: String,
    /// The lists that it is in: `now`, `next`.
    #[schemars(transform = schema::one_of(&["now", "next"]))]
    pub lists: Vec<String>,
    /// Whether it is synced in all of those lists. Only then does it count in reads.
    pub synced: bool,
    pub holds: Option<Held>,
    /// Why `holds` is null.
    pub why: Option<String>,
    /// Whether this node may have an undelivered hint of this key for that owner. Hints on disk are
    /// not searched.
    pub hint_pending: bool,
}

/// A summary of one copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HeldCopy")]
pub struct Held {
    /// A digest of the causal context and the values' writes; null if there is no copy. Equal
    /// digests mean equal copies.
    pub context: Option<String>,
    /// Bytes of the values.
    pub size: u64,
    /// Readable values: 0 for a deleted or expired key, several for siblings.
    pub values: u32,
}

pub fn phase_of(assignment: &Assignment) -> &'static str {
    match &assignment.next {
        None => "settled",
        Some(next) if next.reads.is_none() => "both",
        Some(_) => "read_next",
    }
}

impl Ring {
    pub async fn key_location(&self, bucket: &str, key: &Key) -> Result<KeyLocation, NodeError> {
        let view = self.control.view_with_bucket(bucket).await?;
        let bucket = view.of_any_kind(bucket)?;
        let index_key = IndexKey::new(bucket.id, key);
        let assignment = view.assignment(index_key.partition());
        let owners = assignment
            .write_owners(bucket.numbers)
            .map(|owner| self.owner_view(&view, bucket.numbers, owner, &index_key));
        Ok(KeyLocation {
            hash: format!("{:016x}", ring::position_of(bucket.id, key.as_bytes())),
            partition: index_key.partition(),
            epoch: assignment.epoch,
            phase: phase_of(assignment).to_owned(),
            owners: join_all(owners).await,
        })
    }

    async fn owner_view(
        &self,
        view: &View,
        numbers: BucketNumbers,
        owner: NodeId,
        key: &IndexKey,
    ) -> OwnerView {
        let assignment = view.assignment(key.partition());
        // A list may be longer than the bucket's `n`.
        let counted: Vec<bool> = assignment
            .writes(numbers)
            .map(|quorum| quorum.owners.contains(&owner))
            .collect();
        let lists = assignment
            .lists()
            .zip(["now", "next"])
            .zip(counted)
            .filter(|(_, counted)| *counted);
        let lists: Vec<_> = lists
            .map(|((list, name), _)| (name, list.is_synced(owner)))
            .collect();
        let held = if owner == self.cluster.who.node {
            // A node that is not serving yet may not know what it owns.
            if self.cluster.is_serving() {
                in_words(self.replica.holding(key))
            } else {
                Err(NOT_READY)
            }
        } else {
            self.ask_what_is_held(view, owner, key).await
        };
        OwnerView {
            node: owner,
            name: view
                .state
                .members
                .get(&owner)
                .map(|member| member.name.clone())
                .unwrap_or_default(),
            lists: lists.iter().map(|(name, _)| (*name).to_owned()).collect(),
            synced: lists.iter().all(|(_, synced)| *synced),
            why: held.as_ref().err().copied().map(str::to_owned),
            holds: held.ok(),
            hint_pending: self.cluster.hints.is_pending(owner, key),
        }
    }

    async fn ask_what_is_held(
        &self,
        view: &View,
        owner: NodeId,
        key: &IndexKey,
    ) -> Result<Held, &'static str> {
        let request = Request::Where {
            key: WireKey::from(key),
        };
        let body = self
            .keys
            .question(view, key.partition(), time::millis(WHERE_BUDGET), request);
        let answer = tokio::time::timeout(
            WHERE_BUDGET,
            self.cluster.ask(owner, Lane::Requests, body, WHERE_BUDGET),
        )
        .await;
        match answer.unwrap_or(Err(NotAnswered::Silent)) {
            Ok(ResponseFrame {
                response: Response::Where(holding),
                ..
            }) => in_words(holding),
            Ok(ResponseFrame {
                response: Response::Refused(Why::Stale),
                ..
            }) => Err("it knows of a newer layout; ask again"),
            Ok(ResponseFrame {
                response: Response::Refused(Why::NotOwner),
                ..
            }) => Err("it does not take itself for an owner"),
            Ok(ResponseFrame {
                response: Response::Refused(Why::NotYet | Why::BelowFloor),
                ..
            }) => Err(NOT_READY),
            Ok(ResponseFrame {
                response: Response::Refused(Why::Invalid | Why::Failed),
                ..
            }) => Err("it could not read the key"),
            Ok(_) => Err("its answer is not understood"),
            Err(NotAnswered::NotSent) => Err("there is no connection to it"),
            Err(NotAnswered::Silent) => Err("it did not answer in time"),
        }
    }
}

const NOT_READY: &str = "it is not ready, or does not know the layout yet";

fn in_words(holding: Holding) -> Result<Held, &'static str> {
    match holding {
        Holding::Nothing => Ok(Held {
            context: None,
            size: 0,
            values: 0,
        }),
        Holding::Object {
            digest,
            size,
            values,
        } => Ok(Held {
            context: Some(format!("{digest:016x}")),
            size,
            values,
        }),
        Holding::Damaged => Err("what it holds is damaged"),
    }
}
