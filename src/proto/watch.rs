//! A watch notifies clients of the keys that change in a bucket.
//!
//! 1. Each owner (replica) keeps a [`feed`]: a queue of the keys whose changes became durable on
//!    its disk, for as long as another node polls that feed.
//! 2. A node with watching clients polls the feeds of all owners. Its [`tracker`] reads each
//!    reported key from a quorum that includes the reporting owner. That read also ensures that a
//!    quorum holds the value, so a client that reads after the event gets that value or a newer
//!    one.
//! 3. The [`audience`] buffers the resulting events for that node's clients.
//!
//! Whenever any of these three stages may have lost a change, the clients get a *reset* event and
//! must discard their cached state.

pub mod audience;
pub mod feed;
pub mod topic;
pub mod tracker;
