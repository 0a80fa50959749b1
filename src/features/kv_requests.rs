//! Builds the key ranges and the writes that features pass to the key-value layer.

use ringfort_base::codec::Blob;
use ringfort_kv::list::ListRange;
use ringfort_proto::kv::object::Action;
use ringfort_proto::kv::rows::ScanOrder;

/// All keys of a bucket, in ascending order.
pub fn all_keys() -> ListRange {
    forward_range("", "")
}

/// The keys that begin with `prefix` and are greater than `after`, in ascending order.
pub fn forward_range(prefix: impl Into<Vec<u8>>, after: impl Into<Vec<u8>>) -> ListRange {
    ListRange {
        prefix: prefix.into(),
        after: after.into(),
        direction: ScanOrder::Forward,
    }
}

/// Builds a put action that sets no TTL.
pub fn put_action(content_type: impl Into<String>, body: Blob) -> Action {
    Action::Put {
        content_type: content_type.into(),
        body,
        ttl_ms: None,
    }
}
