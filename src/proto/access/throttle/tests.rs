//! Tests the waits that the throttle imposes after failures.

use crate::access::throttle::{MustWait, Throttle, ThrottleKey, ThrottleRule};

const RULE: ThrottleRule = ThrottleRule {
    free_failure_count: 3,
    first_wait_ms: 1000,
    wait_ms_max: 60_000,
};
const FAILURE_EXPIRY_MS: u64 = 600_000;

fn key(key_byte: u8) -> ThrottleKey {
    [key_byte; 16]
}

#[test]
fn waits_start_after_the_free_failures_and_double_up_to_the_cap() {
    let mut throttle = Throttle::new(10, FAILURE_EXPIRY_MS);
    let mut now_ms = 0;
    let mut waits_ms = Vec::new();
    for _ in 0..12 {
        while let Err(MustWait { wait_ms }) = throttle.begin_attempt(&[(key(1), RULE)], now_ms) {
            waits_ms.push(wait_ms);
            now_ms += wait_ms;
        }
    }
    assert_eq!(
        waits_ms,
        [1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000]
    );
    // Another key is not affected, and the failures expire after a quiet period.
    assert_eq!(throttle.begin_attempt(&[(key(2), RULE)], now_ms), Ok(()));
    now_ms += FAILURE_EXPIRY_MS;
    for _ in 0..3 {
        assert_eq!(throttle.begin_attempt(&[(key(1), RULE)], now_ms), Ok(()));
    }
}

#[test]
fn attempts_in_flight_count_as_failures() {
    let mut throttle = Throttle::new(10, FAILURE_EXPIRY_MS);
    let admitted_count = (0..1000)
        .filter(|_| throttle.begin_attempt(&[(key(1), RULE)], 7).is_ok())
        .count();
    assert_eq!(admitted_count, 4);
    // Refused attempts are not counted, so the wait does not grow.
    assert_eq!(
        throttle.begin_attempt(&[(key(1), RULE)], 7),
        Err(MustWait { wait_ms: 1000 })
    );
    assert_eq!(throttle.begin_attempt(&[(key(1), RULE)], 1007), Ok(()));
}

#[test]
fn successful_and_refused_attempts_do_not_count_as_failures() {
    let mut throttle = Throttle::new(10, FAILURE_EXPIRY_MS);
    for _ in 0..50 {
        assert_eq!(throttle.begin_attempt(&[(key(1), RULE)], 0), Ok(()));
        throttle.refund_attempt(&key(1));
    }
    for _ in 0..4 {
        assert_eq!(throttle.begin_attempt(&[(key(2), RULE)], 0), Ok(()));
    }
    for _ in 0..50 {
        assert!(
            throttle
                .begin_attempt(&[(key(1), RULE), (key(2), RULE)], 0)
                .is_err()
        );
    }
    assert_eq!(
        throttle.begin_attempt(&[(key(1), RULE)], 0),
        Ok(()),
        "nothing was counted under the key that was free"
    );
    throttle.clear_failures(&key(2));
    assert_eq!(throttle.begin_attempt(&[(key(2), RULE)], 0), Ok(()));
}

#[test]
fn a_full_throttle_evicts_the_least_recently_updated_key() {
    let mut throttle = Throttle::new(3, FAILURE_EXPIRY_MS);
    for _ in 0..4 {
        throttle.begin_attempt(&[(key(0), RULE)], 0).unwrap();
    }
    for key_byte in 1..=2 {
        throttle.begin_attempt(&[(key(key_byte), RULE)], 0).unwrap();
    }
    assert!(
        throttle.begin_attempt(&[(key(0), RULE)], 0).is_err(),
        "it is among the last three"
    );
    throttle.begin_attempt(&[(key(0), RULE)], 1000).unwrap();
    for key_byte in 3..=5 {
        throttle
            .begin_attempt(&[(key(key_byte), RULE)], 1000)
            .unwrap();
        assert!(throttle.records.len() <= 3);
        assert!(throttle.keys_by_age.len() == throttle.records.len());
    }
    assert_eq!(throttle.begin_attempt(&[(key(0), RULE)], 1000), Ok(()));
}

#[test]
fn the_wait_does_not_overflow_for_any_number_of_failures() {
    for failure_count in [0, 3, 4, 66, 67, 68, 70, u32::MAX] {
        assert!(RULE.wait_ms(failure_count) <= RULE.wait_ms_max);
    }
    assert_eq!(RULE.wait_ms(u32::MAX), RULE.wait_ms_max);
}
