//! Generates the keys of values that clients append to a bucket under a key prefix (a topic). Each
//! key is a UUID of version 7 (RFC 9562), whose text sorts by time.

use crate::diagnostics::dates;
use ringfort_base::{checksum, codec};

/// The longest key, without its prefix.
pub const GENERATED_KEY_BYTES_MAX: usize = 45;
/// The width of the counter that follows the millisecond timestamp in a UUID, as in method 1 of the
/// RFC.
const COUNTER_BITS: u32 = 12;

/// Keys keep rising if the clock steps back by up to this much. After a larger step they follow the
/// clock. Otherwise a clock that was once far ahead would make this node's keys sort after those of
/// all other nodes until that date.
pub const STEP_BACK_MS_MAX: u64 = dates::AHEAD_MS_MAX;

/// Generates one node's keys in ascending order.
#[derive(Debug, Clone, Copy)]
pub struct KeyGenerator {
    last_time_and_counter: u64,
}

impl KeyGenerator {
    /// Creates a generator whose keys sort after all keys from before the time `ms`.
    pub fn starting_at(ms: u64) -> Self {
        Self {
            last_time_and_counter: ms << COUNTER_BITS,
        }
    }

    /// Returns the next key and its embedded timestamp.
    pub fn next(&mut self, now_ms: u64, random: u64) -> (String, u64) {
        if dates::is_future(self.last_time_and_counter >> COUNTER_BITS, now_ms) {
            self.last_time_and_counter = 0;
        }

        self.last_time_and_counter = (self.last_time_and_counter + 1).max(now_ms << COUNTER_BITS);
        let ms = self.last_time_and_counter >> COUNTER_BITS;
        let counter = self.last_time_and_counter % (1 << COUNTER_BITS);
        (
            format_uuid(
                u128::from(ms) << 80 | u128::from(counter) << 64 | u128::from(random),
                7,
            ),
            ms,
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

/// Returns the key that all attempts of one append share. `operation` identifies the caller and its
/// `Idempotency-Key`.
pub fn key_for_idempotent_append(idempotency_key: &[u8], operation: &[u8]) -> String {
    let hash = checksum::sha256_16(&[b"topic\0", operation]);
    let digits: String = String::from_utf8_lossy(idempotency_key)
        .to_ascii_lowercase()
        .replace('-', "");
    let uuid = codec::from_hex::<16>(&digits)
        .map(u128::from_be_bytes)
        .filter(|bits| format_uuid(*bits, 7).replace('-', "") == digits);

    // An idempotency key that is a version 7 UUID is used in the key, which then sorts by time. A
    // hash of `operation` follows it, so that two callers who choose the same UUID do not replace
    // each other's values.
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

    /// The example of RFC 9562, A.6.
    const EXAMPLE: &str = "017f22e2-79b0-7cc3-98c4-dc0c0c07398f";

    #[test]
    fn keys_rise_even_if_the_clock_stops_or_shows_a_year_before_2026() {
        let mut sequence = KeyGenerator::starting_at(0);
        let now_ms = 0x017f_22e2_79b0;
        let times = [now_ms; 0xcc4]
            .into_iter()
            .chain([now_ms - 86_400_000; 5000])
            .chain([now_ms + 9]);
        let keys: Vec<String> = times
            .map(|now_ms| sequence.next(now_ms, 0x18c4_dc0c_0c07_398f).0)
            .collect();
        assert!(keys.is_sorted_by(|previous, next| previous < next));
        assert_eq!(keys[0xcc3], EXAMPLE);
    }

    #[test]
    fn keys_follow_a_large_correction_of_the_clock_and_rise_through_a_small_one() {
        let now_ms = 1_800_000_000_000;
        for (ahead_ms, next_ms) in [
            (365 * 86_400_000, now_ms),
            (STEP_BACK_MS_MAX, now_ms + STEP_BACK_MS_MAX),
        ] {
            let mut sequence = KeyGenerator::starting_at(0);
            sequence.next(now_ms + ahead_ms, 0);
            assert_eq!(sequence.next(now_ms, 0).1, next_ms);
            assert_eq!(
                KeyGenerator::starting_at(now_ms + ahead_ms)
                    .next(now_ms, 0)
                    .1,
                next_ms,
                "after a restart"
            );
        }
    }

    #[test]
    fn retries_get_the_same_key_and_a_uuid_of_version_7_keeps_its_time() {
        let key_with_time = key_for_idempotent_append(EXAMPLE.to_uppercase().as_bytes(), b"ann");
        assert!(key_with_time.starts_with(EXAMPLE));
        assert!(key_with_time.len() == GENERATED_KEY_BYTES_MAX);
        assert_ne!(
            key_with_time,
            key_for_idempotent_append(EXAMPLE.as_bytes(), b"bob")
        );
        // These keys are stored, and a retry may reach a newer release.
        assert_eq!(
            key_for_idempotent_append(EXAMPLE.replace("7cc3", "4cc3").as_bytes(), b"ann"),
            "405a5788-8491-8177-84fb-d3486d36bfa1"
        );
    }
}
