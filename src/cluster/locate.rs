//! Finds the nodes that store a key (its owners), and the state of each owner's copy. All owners
//! are queried concurrently. An owner that does not respond in time is listed with the reason. The
//! lookup returns no values and repairs nothing.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ring::{PartitionPhase, Ring, phase_of};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::{schema, time};
use ringfort_proto::cluster::ring::numbers::BucketReplication;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::partition;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{RefusalReason, ReplicaSummary, Request, Response};
use ringfort_runtime::cluster::transport::{Lane, NoResponse};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// The timeout for the owners' responses. An operator waits at a terminal, and should have the
/// result within two seconds.
const LOCATE_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Whereabouts")]
pub struct KeyLocation {
    /// The first 64 bits of a SHA-256 over the bucket's number and the key. The first eight bits
    /// select the partition.
    pub hash: String,
    pub partition: PartitionId,
    /// The version of the layout (the assignment of partitions to nodes) in which this partition's
    /// `owners` or `phase` last changed.
    pub epoch: u64,
    /// The progress of moving the partition to new owners. `settled`: the owners are not changing.
    /// `both`: writes go to both the current and the new owners. `read_next`: reads have moved to
    /// the new owners.
    pub phase: PartitionPhase,
    /// The owners in order of preference. Current owners come before future owners.
    pub owners: Vec<OwnerView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OwnerView {
    pub node: NodeId,
    pub name: String,
    /// The owner lists that include the node: `now` for the current list, `next` for the list that
    /// is replacing it.
    #[schemars(transform = schema::one_of(&["now", "next"]))]
    #[serde(rename = "lists")]
    pub owner_lists: Vec<String>,
    /// Whether the node is marked as synced (it has all the partition's data) in every owner list
    /// named in `lists`. Only then does it count towards read quorums.
    pub synced: bool,
    /// A summary of the node's copy; null if it could not be read.
    #[serde(rename = "holds")]
    pub copy_summary: Option<CopySummary>,
    /// The reason why `holds` is null.
    #[serde(rename = "why")]
    pub read_error: Option<String>,
    /// Whether the responding node may hold a hint: a record that this owner missed a write to this
    /// key. Hints on disk are not searched by key, so any such hint for this owner makes this true.
    pub hint_pending: bool,
}

/// A summary of one copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HeldCopy")]
pub struct CopySummary {
    /// A digest of the copy's version information: its causal context and the write ids of its
    /// values. Null if there is no copy. Equal digests mean equal copies.
    #[serde(rename = "context")]
    pub version_digest: Option<String>,
    /// The total size of the values, in bytes.
    pub size: u64,
    /// The number of readable values: 0 for a deleted or expired key, several if concurrent writes
    /// left siblings.
    #[serde(rename = "values")]
    pub value_count: u32,
}

impl Ring {
    pub async fn key_location(&self, bucket: &str, key: &Key) -> Result<KeyLocation, NodeError> {
        let view = self.control.view_with_bucket(bucket).await?;
        let bucket = view.bucket_of_any_kind(bucket)?;
        let index_key = IndexKey::new(bucket.id, key);
        let assignment = view.assignment(index_key.partition());

        let owners = assignment
            .write_owners(bucket.replication)
            .map(|owner| self.owner_view(&view, bucket.replication, owner, &index_key));
        Ok(KeyLocation {
            hash: format!(
                "{:016x}",
                partition::ring_position(bucket.id, key.as_bytes())
            ),
            partition: index_key.partition(),
            epoch: assignment.epoch,
            phase: phase_of(assignment),
            owners: join_all(owners).await,
        })
    }

    async fn owner_view(
        &self,
        view: &View,
        replication: BucketReplication,
        owner: NodeId,
        key: &IndexKey,
    ) -> OwnerView {
        let assignment = view.assignment(key.partition());
        // A partition has a current owner list, and a next one while it is moving. A bucket with
        // `n` replicas is stored only on the first `n` owners of each list. Report a list only if
        // `owner` is among its first `n`.
        let is_replica_by_list: Vec<bool> = assignment
            .write_quorums(replication)
            .map(|quorum| quorum.owners.contains(&owner))
            .collect();
        let mut list_sync_states = Vec::new();
        for ((list, list_name), is_replica) in assignment
            .lists()
            .zip(["now", "next"])
            .zip(is_replica_by_list)
        {
            if is_replica {
                list_sync_states.push((list_name, list.is_synced(owner)));
            }
        }

        let copy_summary = if owner != self.cluster.identity.node {
            self.request_copy_summary(view, owner, key).await
        } else if self.cluster.is_serving() {
            summarize_copy(self.replica.summarize_key(key))
        } else {
            // A node that is not serving yet may not know what it owns.
            Err(NOT_READY_REASON)
        };

        OwnerView {
            node: owner,
            name: view
                .state
                .members
                .get(&owner)
                .map(|member| member.name.clone())
                .unwrap_or_default(),
            owner_lists: list_sync_states
                .iter()
                .map(|(list_name, _)| (*list_name).to_owned())
                .collect(),
            synced: list_sync_states.iter().all(|(_, is_synced)| *is_synced),
            read_error: copy_summary.as_ref().err().copied().map(str::to_owned),
            copy_summary: copy_summary.ok(),
            hint_pending: self.cluster.hints.is_pending(owner, key),
        }
    }

    async fn request_copy_summary(
        &self,
        view: &View,
        owner: NodeId,
        key: &IndexKey,
    ) -> Result<CopySummary, &'static str> {
        let request = Request::ReplicaSummary {
            key: WireKey::from(key),
        };
        let encoded_request =
            self.kv
                .encode_request(view, key.partition(), time::millis(LOCATE_TIMEOUT), request);
        let pending_response =
            self.cluster
                .send_request(owner, Lane::Foreground, encoded_request, LOCATE_TIMEOUT);
        let result = tokio::time::timeout(LOCATE_TIMEOUT, pending_response)
            .await
            .unwrap_or(Err(NoResponse::Unanswered));

        match result.map(|frame| frame.response) {
            Ok(Response::ReplicaSummary(summary)) => summarize_copy(summary),
            Ok(Response::Refused(RefusalReason::StaleEpoch)) => {
                Err("it knows of a newer layout; ask again")
            }
            Ok(Response::Refused(RefusalReason::NotOwner)) => {
                Err("it does not take itself for an owner")
            }
            Ok(Response::Refused(RefusalReason::Unavailable | RefusalReason::BelowPurgeFloor)) => {
                Err(NOT_READY_REASON)
            }
            Ok(Response::Refused(RefusalReason::Invalid | RefusalReason::ReadFailed)) => {
                Err("it could not read the key")
            }
            Ok(_) => Err("its answer is not understood"),
            Err(NoResponse::NotSent) => Err("there is no connection to it"),
            Err(NoResponse::Unanswered) => Err("it did not answer in time"),
        }
    }
}

const NOT_READY_REASON: &str = "it is not ready, or does not know the layout yet";

fn summarize_copy(summary: ReplicaSummary) -> Result<CopySummary, &'static str> {
    match summary {
        ReplicaSummary::Absent => Ok(CopySummary {
            version_digest: None,
            size: 0,
            value_count: 0,
        }),
        ReplicaSummary::Object {
            fingerprint,
            value_bytes,
            value_count,
        } => Ok(CopySummary {
            version_digest: Some(format!("{fingerprint:016x}")),
            size: value_bytes,
            value_count,
        }),
        ReplicaSummary::Damaged => Err("what it holds is damaged"),
    }
}
