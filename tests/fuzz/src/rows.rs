//! Fuzzes `ringfort::fuzz::apps::rows`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ringfort::fuzz::apps::rows(bytes));
