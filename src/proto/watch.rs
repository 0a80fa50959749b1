//! A watch notifies clients of the keys that change in a bucket.
//!
//! 1. Each owner keeps a [`feed`] of the keys that became durable on its disk, while somebody polls
//!    it.
//! 2. A node with watchers polls the feeds of all owners. Its [`tracker`] reads each reported key
//!    by quorum, together with the reporter's copy. That read settles the value, so a client that
//!    reads after the event gets it or a newer one.
//! 3. The [`audience`] holds the events for that node's clients.
//!
//! Whenever one of the three may have lost a change, the clients get a *reset* and forget what they
//! know.

pub mod audience;
pub mod feed;
pub mod topic;
pub mod tracker;
