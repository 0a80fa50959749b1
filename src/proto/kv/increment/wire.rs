//! The messages with which one node collects an incremental backup (an *increment*) from the nodes
//! that took part in a snapshot.

use serde::{Deserialize, Serialize};

use super::Position;
use crate::kv::wire::{EncodedObject, WireKey};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IncrementRequest {
    /// Starts to list the node's keys that changed at or after this position. `None` lists all
    /// keys.
    FirstPage(Option<Position>),
    /// Continues the listing. Each page is sent only once.
    NextPage,
    /// Requests the node's copy of each key.
    Copies {
        keys: Vec<WireKey>,
        with_objects: bool,
    },
    /// Like `FirstPage`, for a standby. It also lists the chunks of files, and lists only the keys
    /// after `after`.
    FirstPageForStandby {
        since: Option<Position>,
        after: Option<WireKey>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IncrementResponse {
    Page(ChangePage),
    /// The node's copy of each requested key, in request order. The list ends early if the response
    /// is full.
    Copies(Vec<Option<StoredCopy>>),
}

/// A part of a node's changed keys, in the order of its storage index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangePage {
    /// The position in the node's sequence of changes at the time of the snapshot.
    pub position: Position,
    pub changes: Vec<ListedChange>,
    /// The listing is complete up to and including this key. `None` on the last page.
    pub listed_until: Option<WireKey>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedChange {
    pub key: WireKey,
    /// The sequence number of the change in the node's storage index.
    pub seqno: u64,
    pub fingerprint: u64,
    pub object_bytes: u64,
}

/// One node's replica of a key. `fingerprint` is a hash by which replicas are compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCopy {
    pub fingerprint: u64,
    pub object_bytes: u64,
    /// Set if the request asked for objects.
    pub object: Option<EncodedObject>,
}
