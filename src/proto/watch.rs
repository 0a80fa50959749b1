//! A watch notifies clients of the keys that change in a bucket.
//!
//! 1. Each owner (replica) has a [`feed`], which queues the keys whose changes are durable on that
//!    owner. The feed exists only while at least one node polls it.
//! 2. A node with watching clients polls the feeds of all owners. That node's [`tracker`] reads
//!    each reported key from a quorum that includes the reporting owner. If too few owners hold the
//!    value, the read first writes it back to a quorum. So a client that reads after the event gets
//!    that value or a newer one.
//! 3. The [`audience`] buffers the resulting events for that node's clients.
//!
//! Whenever any of these three stages may have lost a change, the clients get a *reset* event and
//! must discard their cached state.

pub mod audience;
pub mod feed;
pub mod topic;
pub mod tracker;
