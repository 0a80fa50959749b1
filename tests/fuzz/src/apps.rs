//! Fuzzes `ringfort::fuzz::apps::apps`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ringfort::fuzz::apps::apps(bytes));
