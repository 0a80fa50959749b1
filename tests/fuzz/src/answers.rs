//! Fuzzes `ringfort::fuzz::apps::answers`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ringfort::fuzz::apps::answers(bytes));
