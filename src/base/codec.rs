//! Encodes values for the disk and for tokens, as a version byte, a postcard body and a checksum.
//! Also provides base64, hex, and [`Blob`], a byte string that serializes quickly.

use std::convert::Infallible;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde::de::{DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::checksum;

/// Why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are too short, or the checksum does not match.
    #[error("the checksum does not fit: these bytes are not what was written")]
    Checksum,
    #[error("format version {found} is not known to this release (it reads {known})")]
    Version { found: u8, known: u8 },
    /// The checksum and version match, but the content does not parse.
    #[error("the content does not parse")]
    Content,
}

/// Encodes a value as `[version][postcard body][crc32c of context, version and body]`. `context`
/// identifies where the value belongs, such as the key it is stored under. It is checksummed but
/// not stored, so bytes that were read from the wrong place fail their checksum.
pub fn encode_checked<T: Serialize>(version: u8, context: &[u8], value: &T) -> Vec<u8> {
    encode_checked_with_capacity(version, context, value, 64)
}

/// Like [`encode_checked`], with a size hint so that it allocates once.
pub fn encode_checked_with_capacity<T: Serialize>(
    version: u8,
    context: &[u8],
    value: &T,
    approx_size: usize,
) -> Vec<u8> {
    encode_checked_onto(Vec::with_capacity(approx_size), version, context, value)
}

/// Like [`encode_checked`], but appends to `bytes`.
pub fn encode_checked_onto<T: Serialize>(
    mut bytes: Vec<u8>,
    version: u8,
    context: &[u8],
    value: &T,
) -> Vec<u8> {
    let start = bytes.len();
    bytes.push(version);
    append(&mut bytes, value);

    let crc = checksum::crc32c(&[context, bytes.get(start..).unwrap_or_default()]);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// Appends `value` as postcard, without a version or checksum.
pub fn append<T: Serialize + ?Sized>(bytes: &mut Vec<u8>, value: &T) {
    postcard::serialize_with_flavor(value, AppendToVec(bytes)).unwrap_or_else(|error| {
        // Only a type that postcard cannot represent fails here. That is a bug, and any test that
        // encodes the type finds it.
        unreachable!("an encoded type must be representable: {error}")
    });
}

/// A postcard flavor (output sink) that appends to a `Vec`. The alternatives in postcard are
/// slower: `to_extend` copies byte by byte, and the built-in `Vec` flavor calls `memcpy` for each
/// small number.
struct AppendToVec<'b>(&'b mut Vec<u8>);

impl postcard::ser_flavors::Flavor for AppendToVec<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Like [`encode_checked`], with one allocation. Stops early and returns `None` if the output would
/// exceed `bytes_max`.
pub fn encode_checked_within<T: Serialize>(
    version: u8,
    context: &[u8],
    value: &T,
    bytes_max: usize,
) -> Option<Vec<u8>> {
    let mut bytes = vec![0; bytes_max];
    let (version_byte, rest) = bytes.split_first_mut()?;
    let body_capacity = rest.len().checked_sub(4)?;

    *version_byte = version;
    let len = 1 + postcard::to_slice(value, rest.get_mut(..body_capacity)?)
        .ok()?
        .len();
    bytes.truncate(len);

    let crc = checksum::crc32c(&[context, &bytes]);
    bytes.extend_from_slice(&crc.to_le_bytes());
    Some(bytes)
}

/// Reverses [`encode_checked`]. Verifies the checksum before it parses anything.
pub fn decode_checked<T: DeserializeOwned>(
    expected_version: u8,
    context: &[u8],
    bytes: &[u8],
) -> Result<T, DecodeError> {
    verify(context, bytes)?;
    parse_verified(expected_version, bytes)
}

/// Verifies the checksum of bytes that [`encode_checked`] produced.
pub fn verify(context: &[u8], bytes: &[u8]) -> Result<(), DecodeError> {
    let (version_and_body, crc) = bytes.split_last_chunk::<4>().ok_or(DecodeError::Checksum)?;
    if checksum::crc32c(&[context, version_and_body]) != u32::from_le_bytes(*crc) {
        return Err(DecodeError::Checksum);
    }
    Ok(())
}

/// Parses the output of [`encode_checked`] without verifying its checksum. Use it only for bytes
/// that this process has encoded or already verified.
pub fn parse_verified<'b, T: Deserialize<'b>>(
    expected_version: u8,
    bytes: &'b [u8],
) -> Result<T, DecodeError> {
    match parse_first_field(expected_version, bytes)? {
        (value, []) => Ok(value),
        _ => Err(DecodeError::Content),
    }
}

/// Like [`parse_verified`], but parses only the first field of the body. Also returns the unparsed
/// rest.
pub fn parse_first_field<'b, T: Deserialize<'b>>(
    expected_version: u8,
    bytes: &'b [u8],
) -> Result<(T, &'b [u8]), DecodeError> {
    let [found_version, body @ .., _, _, _, _] = bytes else {
        return Err(DecodeError::Checksum);
    };
    if *found_version != expected_version {
        return Err(DecodeError::Version {
            found: *found_version,
            known: expected_version,
        });
    }

    postcard::take_from_bytes(body).map_err(|_postcard_error| DecodeError::Content)
}

/// A byte string that serde sees as bytes, not as a list of numbers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Blob(pub bytes::Bytes);

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob({} bytes)", self.0.len())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BlobVisitor;
        impl Visitor<'_> for BlobVisitor {
            type Value = Blob;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a byte string")
            }
            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Blob, E> {
                Ok(Blob(bytes::Bytes::copy_from_slice(bytes)))
            }
        }
        deserializer.deserialize_bytes(BlobVisitor)
    }
}

/// Encodes as base64url without padding, for tokens and anything else in a URL or header.
pub fn base64url(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Reverses [`base64url`]; `None` for anything that it would not have produced.
pub fn from_base64url(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text).ok()
}

/// Encodes as standard base64 with padding, for values inside JSON.
pub fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Reverses [`base64()`].
pub fn from_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

/// Encodes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| {
        if nibble < 10 {
            b'0' + nibble
        } else {
            b'a' - 10 + nibble
        }
    };
    let pairs: Vec<[u8; 2]> = bytes
        .iter()
        .map(|byte| [digit(byte >> 4), digit(byte & 15)])
        .collect();
    String::from_utf8(pairs.into_flattened()).unwrap_or_default()
}

/// Reverses [`hex`] for exactly `N` bytes; `None` for anything that it would not have produced.
pub fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if text.len() != 2 * N || !text.bytes().all(is_hex) {
        return None;
    }

    let mut bytes = [0; N];
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * index..2 * index + 2)?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::{
        DecodeError, decode_checked, encode_checked, encode_checked_within, from_hex, hex,
    };

    #[test]
    fn a_flipped_bit_or_a_wrong_context_is_detected() {
        let encoded = encode_checked(1, b"key", &(7_u32, "text".to_owned()));
        assert_eq!(
            decode_checked::<(u32, String)>(1, b"key", &encoded),
            Ok((7, "text".to_owned()))
        );
        assert_eq!(
            decode_checked::<(u32, String)>(1, b"kez", &encoded),
            Err(DecodeError::Checksum)
        );
        assert_eq!(
            decode_checked::<(u32, String)>(2, b"key", &encoded),
            Err(DecodeError::Version { found: 1, known: 2 })
        );
        for bit in 0..encoded.len() * 8 {
            let mut corrupted = encoded.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                decode_checked::<(u32, String)>(1, b"key", &corrupted),
                Err(DecodeError::Checksum),
                "bit {bit}"
            );
        }
        for len in 0..encoded.len() {
            assert!(
                decode_checked::<(u32, String)>(1, b"key", &encoded[..len]).is_err(),
                "cut at {len}"
            );
        }
    }

    #[test]
    fn bounded_encoding_gives_the_same_bytes_or_none_beyond_the_limit() {
        let value = (7_u32, "text".repeat(20));
        let encoded = encode_checked(1, b"key", &value);
        for max in [encoded.len(), encoded.len() + 1, 1000] {
            assert_eq!(
                encode_checked_within(1, b"key", &value, max).as_ref(),
                Some(&encoded),
                "{max}"
            );
        }
        for max in [0, 1, 4, 5, encoded.len() - 1] {
            assert_eq!(encode_checked_within(1, b"key", &value, max), None, "{max}");
        }
    }

    #[test]
    fn hex_round_trips_and_malformed_hex_is_rejected() {
        assert_eq!(from_hex::<3>(&hex(&[0, 171, 255])), Some([0, 171, 255]));
        for malformed in ["", "00ab", "00abfff", "00ABff", "00abfg", "+0abff", "00aé1"] {
            assert_eq!(from_hex::<3>(malformed), None, "{malformed}");
        }
    }
}
