//! Builds the alarm about keys that disk damage has destroyed on this node.

use std::collections::BTreeSet;

use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::change_log::entry::is_log_bucket;
use ringfort_proto::control::State;
use ringfort_proto::control::restore::quoted_list;
use ringfort_proto::kv::key::is_internal_bucket;
use ringfort_proto::resource::ResourceKind;
use ringfort_store::gaps::Gap;

const REFILL_ADVICE: &str = "Check the disk, and start any machine that is down: this one copies the keys back from the \
    others. If they have lost them too, stop each damaged machine and run `ringfort doctor --accept-loss`.";
const OTHER_OWNER_LOST_ADVICE: &str = "Check the disk. Another owner has lost its data too, so each waits for the other. To go on \
    with the copies that are left, stop this machine and run `ringfort doctor --accept-loss`.";
const RESTORE_ADVICE: &str = "Check the disk, and restore each of these buckets: `ringfort restore FILE --bucket NAME \
    --replace`. That also undoes its changes since the backup. To give up only the destroyed keys, stop the machine and \
    run `ringfort doctor --accept-loss`.";
const SECOND_SITE_ADVICE: &str = "Check the disk. Stop the machine, run `ringfort doctor --accept-loss`, and start it. Then run \
    `ringfort site copy` at the second site, which sends its keys of the linked buckets back. Restore any other bucket.";
const ACCEPT_LOSS_ADVICE: &str = "Check the disk. No restore of a bucket brings these keys back, and backups may fail \
    meanwhile. To give them up, stop the machine and run `ringfort doctor --accept-loss`.";

/// Builds the alarm that names the buckets with gaps (destroyed key ranges). Its advice depends on
/// how their keys can be recovered.
pub(super) fn alarm_finding(state: &State, gaps: &[Gap], local_node: Subject) -> Option<Finding> {
    let affected_buckets = state.buckets.iter().filter(|(_, bucket)| {
        gaps.iter()
            .any(|gap| gap.part_in_bucket(bucket.id).is_some())
    });
    let mut restorable_buckets = BTreeSet::new();
    let mut buckets_with_damaged_log = BTreeSet::new();
    let mut internal_buckets = BTreeSet::new();
    let mut has_other_replicas = state.layout.candidates.len() > 1;

    for (name, bucket) in affected_buckets {
        has_other_replicas &= bucket.definition.n > 1;
        match state.parent_bucket_name(name) {
            // An internal bucket can belong to a user's bucket, its parent. Restoring the parent
            // from a backup also restores its internal buckets, except for its change log.
            Some(parent) if is_log_bucket(bucket.id) => buckets_with_damaged_log.insert(parent),
            Some(parent) => restorable_buckets.insert(parent),
            None if is_internal_bucket(name) => internal_buckets.insert(name),
            None => restorable_buckets.insert(name),
        };
    }

    let loss_categories = [
        ("keys of bucket", &restorable_buckets),
        (
            "changes that wait for the sinks of",
            &buckets_with_damaged_log,
        ),
        ("internal keys of", &internal_buckets),
    ];
    let nonempty_categories = loss_categories
        .iter()
        .filter(|(_, names)| !names.is_empty());
    let loss_descriptions: Vec<_> = nonempty_categories
        .map(|(description, names)| format!("{description} {}", quoted_list(names.iter().copied())))
        .collect();
    if loss_descriptions.is_empty() {
        return None;
    }

    let cause = format!(
        "Damage on the disk has destroyed {}. All other keys are served.",
        loss_descriptions.join(", and ")
    );

    let has_other_owner_lost_data = |gap: &Gap| {
        let owners = &state.layout.assignment(gap.partition()).current.owners;
        owners
            .iter()
            .any(|owner| Subject::Node(*owner) != local_node && state.layout.is_lost(*owner))
    };
    let has_second_site_copy = state.site_link().is_some_and(|link| {
        link.terms.direction.receives()
            && restorable_buckets
                .iter()
                .any(|name| link.terms.buckets.contains(*name))
    });

    let advice = if has_other_replicas && gaps.iter().any(has_other_owner_lost_data) {
        OTHER_OWNER_LOST_ADVICE
    } else if has_other_replicas {
        REFILL_ADVICE
    } else if has_second_site_copy {
        SECOND_SITE_ADVICE
    } else if restorable_buckets.is_empty() {
        ACCEPT_LOSS_ADVICE
    } else {
        RESTORE_ADVICE
    };

    let buckets = restorable_buckets
        .union(&buckets_with_damaged_log)
        .map(|name| ResourceKind::Bucket.named(name));
    Some(Finding::new(Code::ScrubFailed, local_node, cause, advice).with_resources(buckets))
}
