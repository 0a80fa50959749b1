//! The wire formats of keys and objects in messages between nodes.

use serde::{Deserialize, Serialize};

use crate::kv::key::IndexKey;
use crate::kv::object::{Object, verified};
use ringfort_base::codec::{self, Blob, DecodeError};

/// An [`IndexKey`] (partition, bucket and user key) as raw bytes. [`WireKey::to_index_key`]
/// validates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireKey(Blob);

impl From<&IndexKey> for WireKey {
    fn from(key: &IndexKey) -> Self {
        Self(Blob(bytes::Bytes::copy_from_slice(key.as_bytes())))
    }
}

impl WireKey {
    pub fn to_index_key(&self) -> Option<IndexKey> {
        IndexKey::parse(&self.0.0)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.0.len()
    }
}

/// An object on the wire, in the same encoding as on disk. The encoding includes a checksum that
/// also covers the object's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedObject(Blob);

impl EncodedObject {
    pub fn encode(key: &IndexKey, object: &Object) -> Self {
        Self(Blob(object.encode(key).into()))
    }

    /// Fails if the bytes are corrupt or were encoded for another key.
    pub fn decode(&self, key: &IndexKey) -> Result<Object, DecodeError> {
        codec::verify(key.as_bytes(), self.as_bytes())?;
        verified::decode_object(&self.0.0)
    }

    /// Wraps bytes that [`Object::encode`] has produced.
    pub fn from_bytes(bytes: bytes::Bytes) -> Self {
        Self(Blob(bytes))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0.0
    }

    pub fn len(&self) -> usize {
        self.0.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.0.is_empty()
    }
}
