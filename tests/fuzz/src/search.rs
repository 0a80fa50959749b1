//! Fuzzes `ringfort::fuzz::apps::search`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ringfort::fuzz::apps::search(bytes));
