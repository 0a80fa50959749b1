//! [`PerPartition`] holds one value for each of the 256 partitions. Decoding rejects any other
//! count.

use serde::{Deserialize, Serialize};

use ringfort_base::id::PartitionId;
use ringfort_base::limits::PARTITIONS;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<T>")]
pub(super) struct PerPartition<T>(Vec<T>);

#[derive(Debug, thiserror::Error)]
#[error("a layout has {actual_count} partitions; it must have {PARTITIONS}")]
pub(super) struct WrongPartitionCount {
    actual_count: usize,
}

impl<T> TryFrom<Vec<T>> for PerPartition<T> {
    type Error = WrongPartitionCount;

    fn try_from(values: Vec<T>) -> Result<Self, WrongPartitionCount> {
        if values.len() == PARTITIONS {
            Ok(Self(values))
        } else {
            Err(WrongPartitionCount {
                actual_count: values.len(),
            })
        }
    }
}

impl<T> PerPartition<T> {
    pub(super) fn from_fn(create_value: impl Fn() -> T) -> Self {
        Self(
            std::iter::repeat_with(create_value)
                .take(PARTITIONS)
                .collect(),
        )
    }

    pub(super) fn get(&self, partition: PartitionId) -> &T {
        #[expect(
            clippy::indexing_slicing,
            reason = "there are as many as a byte has values"
        )]
        &self.0[usize::from(partition.0)]
    }

    pub(super) fn get_mut(&mut self, partition: PartitionId) -> &mut T {
        #[expect(
            clippy::indexing_slicing,
            reason = "there are as many as a byte has values"
        )]
        &mut self.0[usize::from(partition.0)]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionId, &T)> {
        PartitionId::all().zip(&self.0)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (PartitionId, &mut T)> {
        PartitionId::all().zip(&mut self.0)
    }
}
