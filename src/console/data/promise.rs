//! Describes a bucket's guarantees in plain language: when a write is confirmed, what a read may
//! miss, and how concurrent writes are resolved.

use ringfort_base::units;
use ringfort_proto::kv::bucket::{Definition, Kind};

/// The guarantees of a bucket's definition, as sentences for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guarantees {
    /// When a write is confirmed to the client.
    pub ack: String,
    /// Whether a read can return stale data.
    pub read: String,
    /// How concurrent writes of one key are resolved.
    pub writers: &'static str,
    /// What happens in a network partition. Set only for strongly consistent kinds of bucket, which
    /// need a majority of replicas.
    pub split: Option<&'static str>,
    /// When a value expires.
    pub expiry: String,
    /// How many machines may fail without a loss of data, as a phrase such as `any one of 3`.
    pub survives: String,
    /// Whether a read may miss a confirmed write.
    pub weak: bool,
}

/// Describes the guarantees of a bucket with this definition.
pub fn describe_guarantees(definition: &Definition) -> Guarantees {
    let Definition {
        kind,
        n,
        r,
        w,
        ttl_ms,
        ..
    } = *definition;
    let allows_stale_reads = definition.has_weak_quorums();
    Guarantees {
        ack: match (n, w) {
            (1, _) => "A write is confirmed when it is on the disk of one machine. There is no other copy.".to_owned(),
            (n, 1) => format!("A write is confirmed when it is on the disk of one of {n} machines."),
            (n, w) => format!("A write is confirmed when it is on the disks of {w} of {n} machines."),
        },
        read: if allows_stale_reads {
            format!("A read asks {r} of {n} copies and may miss the newest write for a moment.")
        } else {
            "A read always sees the newest confirmed write.".to_owned()
        },
        writers: match kind {
            Kind::Siblings => {
                "If two devices write the same key at the same moment, both values are kept until somebody merges them."
            }
            Kind::Lww => "If two devices write the same key at the same moment, the later one stays.",
            Kind::Strong => "If two devices write the same key at the same moment, the machines agree which is first. Compare-and-set holds across all machines.",
            Kind::Map => "If two devices write the same record at the same moment, its fields merge: counters add up, sets keep all that was put, and of plain values the later one stays.",
            Kind::File => "If two devices upload the same file at the same moment, the upload that ends last stays. A download gets one whole version.",
            Kind::Queue => "Each job goes to one worker at a time, at least once. The jobs of a group keep their order.",
            Kind::Register => "Each id has one holder at a time, and only the holder can save its state. A save of an earlier holder is refused and kept for you to compare.",
        },
        split: kind.is_strong().then_some(
            "In a network split, only the side with most of a key's copies answers. The other side refuses reads and writes.",
        ),
        expiry: match describe_ttl(ttl_ms) {
            None if kind == Kind::Register => "An id and its last state stay until the register is removed.".to_owned(),
            None if kind == Kind::File => "A file stays until it is deleted. It cannot have a time to live.".to_owned(),
            None if kind == Kind::Queue => "A job stays until it is done. A dead job stays until somebody retries or drops it.".to_owned(),
            None if kind == Kind::Strong => "A value stays until it is deleted. It cannot have a time to live.".to_owned(),
            None => "A value stays until it is deleted.".to_owned(),
            Some(ttl) => format!("A value is deleted {ttl} after it was written."),
        },
        survives: describe_fault_tolerance(n, w),
        weak: allows_stale_reads,
    }
}

/// Describes how many machines may fail without the loss of a confirmed write. Assumes that the
/// cluster has at least `replica_count` machines.
fn describe_fault_tolerance(replica_count: u8, write_quorum: u8) -> String {
    match write_quorum.saturating_sub(1) {
        0 => "none for certain".to_owned(),
        1 => format!("any one of {replica_count}"),
        failure_count => format!("any {failure_count} of {replica_count}"),
    }
}

/// Formats a time to live, such as `30 days`. Returns `None` if values never expire.
pub fn describe_ttl(ttl_ms: Option<u64>) -> Option<String> {
    ttl_ms.map(|ms| {
        if ms < 1000 {
            format!("{ms} ms")
        } else {
            units::duration(ms / 1000)
        }
    })
}

/// Describes in a few words how a kind of bucket resolves concurrent writes.
pub fn describe_kind(kind: Kind) -> &'static str {
    match kind {
        Kind::Siblings => "both values are kept",
        Kind::Lww => "the later one stays",
        Kind::Strong => "the machines agree which is first",
        Kind::Register => "only the holder writes",
        Kind::File => "the later file stays",
        Kind::Queue => "jobs wait for a worker",
        Kind::Map => "their fields merge",
    }
}

#[cfg(test)]
mod tests {
    use super::describe_guarantees;
    use ringfort_proto::kv::bucket::Definition;

    #[test]
    fn a_bucket_is_weak_only_if_a_read_may_miss_a_confirmed_write() {
        let default_guarantees = describe_guarantees(&Definition::default());
        assert!(!default_guarantees.weak);
        assert!(default_guarantees.read.contains("always sees"));
        assert!(default_guarantees.survives == "any one of 3");
        let weak_guarantees = describe_guarantees(&Definition {
            r: 1,
            w: 1,
            ..Definition::default()
        });
        assert!(weak_guarantees.weak);
        assert!(weak_guarantees.read.contains("may miss"));
        assert!(weak_guarantees.survives.contains("none for certain"));
        let five_replica_guarantees = describe_guarantees(&Definition {
            n: 5,
            r: 3,
            w: 3,
            ..Definition::default()
        });
        assert_eq!(five_replica_guarantees.survives, "any 2 of 5");
    }
}
