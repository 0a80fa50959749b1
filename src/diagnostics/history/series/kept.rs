//! The on-disk format of the metric samples behind the console's charts. Samples are sent to other
//! nodes in the same encoding.

use serde::{Deserialize, Serialize};

use crate::history::StorableHistory;
use crate::history::series::{Sample, SampleBuffers};
use ringfort_base::codec;
use ringfort_base::time::WallTime;

const FORMAT_VERSION: u8 = 1;
/// This tag is included in the checksum, so that other encoded data cannot be mistaken for samples.
const CHECKSUM_TAG: &[u8] = b"history";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct StoredHistory {
    minutes: Vec<Sample>,
    hours: Vec<Sample>,
}

/// Encodes samples for another node.
pub fn encode_samples(samples: &[Sample]) -> Vec<u8> {
    codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, &samples)
}

/// Decodes samples from another node. Returns no samples if the bytes are invalid.
pub fn decode_samples(bytes: &[u8]) -> Vec<Sample> {
    codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, bytes).unwrap_or_default()
}

impl SampleBuffers {
    pub(super) fn to_stored(&self) -> StoredHistory {
        StoredHistory {
            minutes: self.minute_samples.iter().copied().collect(),
            hours: self.hour_samples.iter().copied().collect(),
        }
    }

    /// Loads the stored samples, and sets `monotonic_offset_ms` so that new samples follow them
    /// after a gap for the downtime. The offset is needed because the clock behind
    /// `Sample::monotonic_ms` restarts with each process.
    pub(super) fn restore(&mut self, stored: StoredHistory, now_ms: u64) {
        let Some(last_sample) = stored.minutes.last() else {
            return;
        };

        self.monotonic_offset_ms =
            last_sample.monotonic_ms + now_ms.saturating_sub(last_sample.ended_at_ms);
        self.minute_samples.extend(
            stored
                .minutes
                .into_iter()
                .take(self.minute_samples.capacity()),
        );
        self.hour_samples
            .extend(stored.hours.into_iter().take(self.hour_samples.capacity()));
    }
}

impl StorableHistory for SampleBuffers {
    fn to_bytes(&self) -> Option<Vec<u8>> {
        Some(codec::encode_checked(
            FORMAT_VERSION,
            CHECKSUM_TAG,
            &self.to_stored(),
        ))
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut buffers = Self::default();
        buffers.restore(
            codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, bytes).ok()?,
            WallTime::now().as_millis(),
        );
        Some(buffers)
    }
}
