//! Checksums. CRC32C detects accidental damage. SHA-256 identifies content, and links the batches
//! of the journal (the write-ahead log) into a hash chain.

use sha2::{Digest, Sha256};

/// CRC32C of the concatenated parts.
pub fn crc32c(parts: &[&[u8]]) -> u32 {
    parts
        .iter()
        .fold(0, |crc, part| crc32c::crc32c_append(crc, part))
}

/// SHA-256 of the concatenated parts. The parts are not delimited, so use fixed widths or length
/// prefixes if their boundaries matter.
pub fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize().into()
}

/// Incremental SHA-256, for long inputs. It uses the `ring` crate, whose assembly code is faster
/// than the `sha2` crate on a processor without SHA instructions.
#[derive(Clone)]
pub struct IncrementalSha256(ring::digest::Context);

impl Default for IncrementalSha256 {
    fn default() -> Self {
        Self(ring::digest::Context::new(&ring::digest::SHA256))
    }
}

impl IncrementalSha256 {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The hash of all bytes added so far.
    pub fn digest(&self) -> [u8; 32] {
        let mut digest = [0; 32];
        digest.copy_from_slice(self.0.clone().finish().as_ref());
        digest
    }
}

/// The first 16 bytes of [`sha256`].
pub fn sha256_16(parts: &[&[u8]]) -> [u8; 16] {
    let mut truncated = [0; 16];
    for (output_byte, hash_byte) in truncated.iter_mut().zip(sha256(parts)) {
        *output_byte = hash_byte;
    }
    truncated
}

/// The first 8 bytes of [`sha256`] as a little-endian number.
pub fn sha256_u64(parts: &[&[u8]]) -> u64 {
    let mut truncated = [0; 8];
    for (output_byte, hash_byte) in truncated.iter_mut().zip(sha256(parts)) {
        *output_byte = hash_byte;
    }
    u64::from_le_bytes(truncated)
}

/// A key for HMAC-SHA-256 (RFC 2104). It caches the inner and outer SHA-256 states after the padded
/// key has been hashed. For a short message, that saves half of the work.
#[derive(Clone)]
pub struct HmacKey {
    inner: Sha256,
    outer: Sha256,
}

impl HmacKey {
    pub fn new(key: &[u8; 32]) -> Self {
        const BLOCK_BYTES: usize = 64;
        let hash_padded_key = |pad: u8| {
            let mut block = [pad; BLOCK_BYTES];
            for (byte, key_byte) in block.iter_mut().zip(key) {
                *byte ^= key_byte;
            }
            Sha256::new_with_prefix(block)
        };
        Self {
            inner: hash_padded_key(0x36),
            outer: hash_padded_key(0x5c),
        }
    }

    /// The MAC of the concatenated parts, truncated to 16 bytes.
    pub fn mac_16(&self, parts: &[&[u8]]) -> [u8; 16] {
        let mut inner = self.inner.clone();
        for part in parts {
            inner.update(part);
        }

        let mut outer = self.outer.clone();
        outer.update(inner.finalize());

        let mut truncated = [0; 16];
        for (output_byte, hash_byte) in truncated.iter_mut().zip(outer.finalize()) {
            *output_byte = hash_byte;
        }
        truncated
    }
}

#[cfg(test)]
mod tests {
    use super::{HmacKey, crc32c, sha256};

    #[test]
    fn checksums_match_reference_values() {
        assert_eq!(crc32c(&[b"1234", b"56789"]), 0xE306_9283);
        assert_eq!(sha256(&[b"a", b"bc"])[..4], [0xba, 0x78, 0x16, 0xbf]);
        // HMAC-SHA-256 with the key 00 01 … 1f over "Ringfort", from Python's `hmac`.
        let key: [u8; 32] = std::array::from_fn(|i| u8::try_from(i).unwrap());
        let expected_mac = [
            52, 69, 151, 143, 60, 25, 178, 115, 120, 89, 210, 95, 200, 179, 185, 13,
        ];
        assert_eq!(HmacKey::new(&key).mac_16(&[b"Ring", b"fort"]), expected_mac);
    }
}
