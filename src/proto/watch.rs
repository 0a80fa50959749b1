//! A watch notifies clients of the keys that change in a bucket.
//!
//! 1. Each owner (replica) has a [`feed`], which queues the keys whose changes are durable on that
//!    owner. The feed exists only while at least one node polls it.
//! 2. A node with watching clients polls the feeds of all owners. Its [`tracker`] reads each
//!    reported key from a quorum that includes the reporting owner, and writes the value back if
//!    fewer than a quorum hold it. A client that reads after the event therefore gets that value or
//!    a newer one.
//! 3. The [`audience`] module buffers the resulting events for that node's clients.
//!
//! Whenever any of these three stages may have lost a change, the clients get a *reset* event and
//! must discard their cached state.

pub mod audience;
pub mod feed;
pub mod topic;
pub mod tracker;
