//! Fuzzes `ringfort::fuzz::simple_request`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ringfort::fuzz::simple_request(bytes));
