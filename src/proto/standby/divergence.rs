//! Decides what a former primary must do with a key that it changed after the last increment that the
//! new primary has.

use crate::change_log::entry::{self, LogKey, Segment};
use crate::change_log::progress::DeliveryProgress;
use crate::change_log::tally::EntryNumberSet;
use crate::kv::bucket::Kind;
use crate::kv::key::IndexKey;
use crate::kv::object::{Object, merge};
use crate::kv::strong::cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Divergence {
    /// A merge with the new primary's object gives that object.
    None,
    /// The object must be replaced, although its last write did arrive.
    Stale,
    /// The object must be replaced, and is exported.
    Unsent,
}

pub fn between(local: &Object, remote: &Object, kind: Kind) -> Divergence {
    if !cell::is_cell(local) {
        return if merge::merge(local, remote, kind).fingerprint() == remote.fingerprint() {
            Divergence::None
        } else {
            Divergence::Unsent
        };
    }

    // A later ballot replaces the whole cell, and only a record of the earlier write may remain. A
    // refused write or a copy for a sink raises the ballot too.
    let accepted_ballot = |object| cell::ballots(Some(object)).1;
    let remote_value_dot = cell::value(remote).map(|value| value.dot);
    let has_arrived = match cell::watch_context(local) {
        Some(last_write) => {
            let recorded_dots = remote.dedup_records.iter().map(|record| record.dot);
            let mut remote_dots = recorded_dots.chain(remote_value_dot);
            remote_dots.any(|dot| last_write.covers(dot))
        }
        None => remote_value_dot.is_none(),
    };
    if accepted_ballot(local) == accepted_ballot(remote) {
        Divergence::None
    } else if has_arrived {
        Divergence::Stale
    } else {
        Divergence::Unsent
    }
}

/// For a bucket that the new primary has removed, or never had. Then only the time can tell.
pub fn without_bucket(local: &Object, moment_ms: u64) -> Divergence {
    if local
        .siblings
        .iter()
        .all(|it| it.written_at_ms() < moment_ms)
    {
        Divergence::Stale
    } else {
        Divergence::Unsent
    }
}

/// The segment of a change log whose delivery progress is stored under `key`.
pub fn progress_segment(key: &IndexKey) -> Option<Segment> {
    match LogKey::from_key(key.bucket(), key.user_key())? {
        LogKey::Progress(segment) => entry::is_log_bucket(key.bucket()).then_some(segment),
        LogKey::Entry(_) => None,
    }
}

/// The entries that the former primary may have removed, and that the new one still keeps.
pub fn trimmed_entries(
    local_progress: &Object,
    remote_progress: Option<&Object>,
) -> EntryNumberSet {
    let [local, remote] =
        [Some(local_progress), remote_progress].map(DeliveryProgress::from_object);
    local.removable().clone().without(remote.removable())
}
