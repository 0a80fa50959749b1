//! Generates a key for each value that a client appends to a topic. A topic is a key prefix in a
//! bucket. A generated key is normally a version 7 UUID (RFC 9562), whose text sorts by time.

use crate::diagnostics::dates;
use ringfort_base::{checksum, codec};

/// The maximum length of a generated key, excluding the topic's prefix.
pub const GENERATED_KEY_BYTES_MAX: usize = 45;
/// The width of the counter that follows the millisecond timestamp in a UUID (RFC 9562, method 1).
const COUNTER_BITS: u32 = 12;

/// Keys stay in ascending order if the clock steps back by up to this much. After a larger step,
/// the keys restart from the new time. Without this limit, a node whose clock was once far ahead
/// would keep generating keys that sort after those of all other nodes.
pub const STEP_BACK_MS_MAX: u64 = dates::AHEAD_MS_MAX;

/// Generates one node's keys in ascending order.
#[derive(Debug, Clone, Copy)]
pub struct KeyGenerator {
    last_time_and_counter: u64,
}

impl KeyGenerator {
    /// Creates a generator whose keys sort after all keys with a timestamp before `start_ms`.
    pub fn starting_at(start_ms: u64) -> Self {
        Self {
            last_time_and_counter: start_ms << COUNTER_BITS,
        }
    }

    /// Returns the next key and its embedded timestamp.
    pub fn next(&mut self, now_ms: u64, random_bits: u64) -> (String, u64) {
        if dates::is_too_far_ahead(self.last_time_and_counter >> COUNTER_BITS, now_ms) {
            self.last_time_and_counter = 0;
        }

        self.last_time_and_counter = (self.last_time_and_counter + 1).max(now_ms << COUNTER_BITS);
        let timestamp_ms = self.last_time_and_counter >> COUNTER_BITS;
        let counter = self.last_time_and_counter % (1 << COUNTER_BITS);
        (
            format_uuid(
                u128::from(timestamp_ms) << 80
                    | u128::from(counter) << 64
                    | u128::from(random_bits),
                7,
            ),
            timestamp_ms,
        )
    }
}

/// Formats a UUID in its five groups, after setting its version and variant bits.
fn format_uuid(bits: u128, version: u8) -> String {
    let bits = bits & !(0xf << 76 | 0b11 << 62) | u128::from(version) << 76 | 0b10 << 62;
    let mut text = format!("{bits:032x}");
    for hyphen_index in [20, 16, 12, 8] {
        text.insert(hyphen_index, '-');
    }
    text
}

/// Returns the key for an append with an `Idempotency-Key` header, so that all retries write the
/// same key. `operation_id` identifies the caller and its idempotency key.
pub fn key_for_idempotent_append(idempotency_key: &[u8], operation_id: &[u8]) -> String {
    let hash = checksum::sha256_16(&[b"topic\0", operation_id]);
    let hex_digits: String = String::from_utf8_lossy(idempotency_key)
        .to_ascii_lowercase()
        .replace('-', "");
    let uuid = codec::from_hex::<16>(&hex_digits)
        .map(u128::from_be_bytes)
        .filter(|bits| format_uuid(*bits, 7).replace('-', "") == hex_digits);

    // If the idempotency key is a version 7 UUID, start the result with it, so that the result
    // sorts by time. The hash suffix keeps apart two callers who choose the same UUID.
    match uuid {
        Some(bits) => format!(
            "{}-{}",
            format_uuid(bits, 7),
            codec::hex(hash.split_at(4).0)
        ),
        None => format_uuid(u128::from_be_bytes(hash), 8),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        GENERATED_KEY_BYTES_MAX, KeyGenerator, STEP_BACK_MS_MAX, key_for_idempotent_append,
    };

    /// The example UUID in RFC 9562, appendix A.6.
    const EXAMPLE_UUID: &str = "017f22e2-79b0-7cc3-98c4-dc0c0c07398f";

    #[test]
    fn keys_ascend_even_if_the_clock_stops_or_is_implausibly_early() {
        let mut generator = KeyGenerator::starting_at(0);
        let now_ms = 0x017f_22e2_79b0;
        let times_ms = [now_ms; 0xcc4]
            .into_iter()
            .chain([now_ms - 86_400_000; 5000])
            .chain([now_ms + 9]);
        let keys: Vec<String> = times_ms
            .map(|now_ms| generator.next(now_ms, 0x18c4_dc0c_0c07_398f).0)
            .collect();
        assert!(keys.is_sorted_by(|previous, next| previous < next));
        assert_eq!(keys[0xcc3], EXAMPLE_UUID);
    }

    #[test]
    fn timestamps_go_back_after_a_large_clock_step_but_not_after_a_small_one() {
        let now_ms = 1_800_000_000_000;
        for (ahead_ms, expected_ms) in [
            (365 * 86_400_000, now_ms),
            (STEP_BACK_MS_MAX, now_ms + STEP_BACK_MS_MAX),
        ] {
            let mut generator = KeyGenerator::starting_at(0);
            generator.next(now_ms + ahead_ms, 0);
            assert_eq!(generator.next(now_ms, 0).1, expected_ms);
            assert_eq!(
                KeyGenerator::starting_at(now_ms + ahead_ms)
                    .next(now_ms, 0)
                    .1,
                expected_ms,
                "after a restart"
            );
        }
    }

    #[test]
    fn retries_get_the_same_key_and_a_uuid_of_version_7_keeps_its_time() {
        let key_with_time =
            key_for_idempotent_append(EXAMPLE_UUID.to_uppercase().as_bytes(), b"ann");
        assert!(key_with_time.starts_with(EXAMPLE_UUID));
        assert!(key_with_time.len() == GENERATED_KEY_BYTES_MAX);
        assert_ne!(
            key_with_time,
            key_for_idempotent_append(EXAMPLE_UUID.as_bytes(), b"bob")
        );
        // The derived key must never change, because a retry may reach a node with a newer release.
        assert_eq!(
            key_for_idempotent_append(EXAMPLE_UUID.replace("7cc3", "4cc3").as_bytes(), b"ann"),
            "405a5788-8491-8177-84fb-d3486d36bfa1"
        );
    }
}
