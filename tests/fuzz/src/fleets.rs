//! Fuzzes `ringfort::fuzz::fleets`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ringfort::fuzz::fleets(bytes));
