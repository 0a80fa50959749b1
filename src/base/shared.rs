//! A copy-on-write pointer. Clones share the value until one of them changes it.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A pointer that is cheap to clone. A mutable borrow copies the value if it is shared. The pointer
/// is serialised as the value itself.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Shared<T>(Arc<T>);

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Shared<T> {
    /// The inner `Arc`. A caller can clone it to hold on to the current value, and later detect a
    /// change by comparing pointers.
    pub fn arc(&self) -> &Arc<T> {
        &self.0
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T: Serialize> Serialize for Shared<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_ref().serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Shared<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::Shared;

    #[test]
    fn a_write_copies_the_value_only_if_it_is_shared() {
        let mut original = Shared::from(vec![1, 2]);
        let initial_address = original.as_ptr();
        *original.first_mut().unwrap() = 3;
        assert_eq!(original.as_ptr(), initial_address);
        let clone = original.clone();
        assert_eq!(clone.as_ptr(), initial_address);
        *original.first_mut().unwrap() = 4;
        assert_eq!((&*original, &*clone), (&vec![4, 2], &vec![3, 2]));
    }

    #[test]
    fn a_shared_value_is_serialised_like_the_plain_value() {
        let encoded = postcard::to_vec(&Shared::from(vec![1_u16, 300])).unwrap();
        assert_eq!(encoded, postcard::to_vec(&[1_u16, 300].to_vec()).unwrap());
        assert_eq!(
            postcard::from_bytes::<Shared<Vec<u16>>>(&encoded).unwrap(),
            Shared::from(vec![1, 300])
        );
    }
}
